//! Injects faults, at random or on a scenario's command, and repairs them.

use std::time::Duration;

use orca_cluster::inventory::Restart;
use orca_model::id::{NodeId, ReplicaId};
use orca_model::version::ClusterVersion;
use rand::Rng;

use super::{Faults, SimEvent, World};

impl World {
    /// Injects one fault of an enabled class, and schedules its repair and the next fault.
    pub(super) fn inject_random_fault(&mut self) {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        let id = ids[self.rng.random_range(0..ids.len())];
        match self.rng.random_range(0..9) {
            0 if self.faults.leaders => {
                self.record("the leader is lost".to_owned());
                self.leader = None;
                let delay = self.rng.random_range(300..3_000);
                self.schedule(delay, SimEvent::Elect);
            }
            1 if self.faults.agents => self.kill_agent(id),
            2 if self.faults.hosts && self.rng.random_bool(0.3) => {
                let downtime = Duration::from_millis(self.rng.random_range(1_000..60_000));
                self.reboot(id, downtime);
            }
            2 if self.faults.hosts => {
                self.record(format!("{id} loses power"));
                let now = self.now;
                if let Some(node) = self.nodes.get_mut(&id) {
                    let now = node.local_time(now);
                    node.runtime.cut_power(now);
                    node.reconciler = None;
                    node.incarnation += 1;
                }

                let delay_max = if self.rng.random_bool(0.2) { 60_000 } else { 8_000 };
                let delay = self.rng.random_range(1_000..delay_max);
                self.schedule(delay, SimEvent::AgentStarts { node: id });
            }
            3 if self.faults.containers => {
                let pick = self.rng.random::<u64>();
                if let Some((replica, event)) =
                    self.nodes.get(&id).and_then(|node| node.runtime.pick_container_to_kill(pick))
                {
                    self.record(format!("someone kills {replica} on {id}"));
                    self.schedule(0, SimEvent::Runtime { node: id, event });
                }
            }
            4 if self.faults.network => {
                self.cut_off(id);
                let delay_max = if self.rng.random_bool(0.2) { 60_000 } else { 12_000 };
                let delay = self.rng.random_range(500..delay_max);
                self.schedule(delay, SimEvent::Heal { node: id });
            }
            5 if self.faults.engines => {
                self.stop_engine(id);
                let delay = self.rng.random_range(500..8_000);
                self.schedule(delay, SimEvent::RestoreEngine { node: id });
            }
            6 if self.faults.disks => {
                if self.rng.random_bool(0.5) {
                    self.fill_disk(id);
                } else {
                    self.break_checkpoint(id);
                }
                let delay = self.rng.random_range(500..20_000);
                self.schedule(delay, SimEvent::FreeDisk { node: id });
            }
            // Several nodes at the same time, possibly a majority.
            7 if self.faults.network => {
                let delay = self.rng.random_range(500..20_000);
                for id in ids {
                    if self.rng.random_bool(0.6) {
                        self.cut_off(id);
                        self.schedule(delay, SimEvent::Heal { node: id });
                    }
                }
            }
            8 if self.faults.clocks => {
                let shift_secs = self.rng.random_range(-7_200..7_200);
                self.set_clock(shift_secs);
            }
            _ => {}
        }

        if self.faults != Faults::default() {
            let pause = self.rng.random_range(500..10_000);
            self.schedule(pause, SimEvent::Fault);
        }
    }

    /// Shifts the wall clocks of all machines.
    pub fn set_clock(&mut self, by_secs: i64) {
        self.clock_ahead_secs += by_secs;
        let wall = self.wall_clock();
        let now = self.now;
        self.record(format!("the clock is set to {}", wall.format_utc_minute()));

        // After the clock is set back, a scheduled run may start again when its due time recurs.
        self.invariants.runs.retain(|(.., due), _| *due <= wall);
        if let Some(leader) = &mut self.leader {
            leader.handle_clock(wall, now);
        }

        for node in self.nodes.values_mut() {
            let now = node.local_time(now);
            if let Some(reconciler) = &mut node.reconciler {
                reconciler.handle_clock(wall, now);
            }
        }

        // Reports wake a real leader continually, so it notices the new time immediately.
        if let Some(leader) = &mut self.leader {
            leader.handle_timeout(now);
        }
        self.run_leader();
    }

    /// Drops all messages from and to the node.
    pub fn cut_off(&mut self, id: NodeId) {
        self.record(format!("{id} is cut off"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.cut_off = true;
        }
    }

    pub fn heal(&mut self, id: NodeId) {
        self.record(format!("{id} is reached again"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.cut_off = false;
            // Its session broke and the messages sent meanwhile are lost, so it reattaches.
            node.session_id = 0;
        }
    }

    pub fn stop_engine(&mut self, id: NodeId) {
        self.record(format!("the engine of {id} fails"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.runtime.engine_down = true;
        }
    }

    pub fn restore_engine(&mut self, id: NodeId) {
        self.record(format!("the engine of {id} answers again"));
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.runtime.engine_down = false;
        self.list_containers(id, 10);
    }

    pub fn break_checkpoint(&mut self, id: NodeId) {
        self.record(format!("{id} cannot write its ledger"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.is_checkpoint_unwritable = true;
        }
    }

    /// The disk has no reserve, so the next desired state deletes the checkpoint.
    pub fn fill_disk(&mut self, id: NodeId) {
        self.record(format!("the disk of {id} is full"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.runtime.is_disk_full = true;
        }
    }

    pub fn free_disk(&mut self, id: NodeId) {
        self.record(format!("the disk of {id} works again"));
        let Some(node) = self.nodes.get_mut(&id) else { return };
        node.is_checkpoint_unwritable = false;
        node.runtime.is_disk_full = false;

        // The agent repeats the write that has failed.
        if node.checkpoint.is_none() {
            let incarnation = node.incarnation;
            self.with_reconciler(id, incarnation, |reconciler, _| reconciler.desired().number != Default::default());
        }
    }

    pub fn kill_agent(&mut self, id: NodeId) {
        self.record(format!("agent of {id} is killed"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.reconciler = None;
            node.incarnation += 1;
            node.runtime.reset_proxy();
        }
        let delay = self.rng.random_range(100..2_000);
        self.schedule(delay, SimEvent::AgentStarts { node: id });
    }

    /// Stops the agent after a restart notice, and starts it again after this time, with another binary if one is given.
    pub fn restart_agent(&mut self, id: NodeId, after: Duration, binary: Option<ClusterVersion>, is_handover: bool) {
        self.record(format!("agent of {id} announces a restart and stops"));
        if let Some(node) = self.nodes.get_mut(&id) {
            node.cluster_version_max = binary.unwrap_or(node.cluster_version_max);
            node.restarting = Some(Restart { announced: self.now, is_handover });
            node.reconciler = None;
            node.incarnation += 1;
            node.runtime.reset_proxy();
        }

        self.notify_leader_of_restarts();
        self.run_leader();
        self.schedule(after.as_millis() as u64, SimEvent::AgentStarts { node: id });
    }

    pub fn kill_container(&mut self, replica: ReplicaId) {
        let exit = self.nodes.iter().find_map(|(id, node)| Some((*id, node.runtime.kill(replica)?)));
        if let Some((node, event)) = exit {
            self.schedule(0, SimEvent::Runtime { node, event });
        }
    }
}
