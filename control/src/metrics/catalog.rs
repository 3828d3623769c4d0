//! Declares every metric of `/metrics`. The writer accepts only these declarations, and `docs/reference/metrics.md` is
//! generated from them, so the page cannot omit a metric.

pub struct Metric {
    pub name: &'static str,
    /// The Prometheus type.
    pub kind: &'static str,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

const SERVICE: &[&str] = &["project", "service"];
const REPLICA: &[&str] = &["project", "service", "replica", "node"];
const PORT: &[&str] = &["project", "service", "port", "node"];
const NODE: &[&str] = &["node"];
const COLLECTOR: &[&str] = &["node", "collector"];

/// Defines a constant for each metric, and the list of all metrics by section of the reference.
macro_rules! metrics {
    ($($heading:literal { $($constant:ident: $kind:ident $name:literal, $labels:expr, $help:literal;)+ })+) => {
        $($(
            pub const $constant: &Metric =
                &Metric { name: $name, kind: stringify!($kind), labels: $labels, help: $help };
        )+)+

        #[cfg(test)]
        pub const SECTIONS: &[(&str, &[&Metric])] = &[$(($heading, &[$($constant),+])),+];
    };
}

metrics! {
    "Health" {
        HEALTH_FINDINGS: gauge "orca_health_findings", &["code", "severity"],
            "Current problems, by code and severity.";
        HEALTH_CHECKS: gauge "orca_health_checks", &["check", "outcome"],
            "Health checks, by outcome: passed, failed or unknown.";
    }

    "Requests" {
        REQUESTS_TOTAL: counter "orca_requests_total", &["project", "service", "status"],
            "Finished requests, by status class.";
        REQUEST_DURATION_SECONDS: histogram "orca_request_duration_seconds", SERVICE,
            "Time from the request header to the end of the response.";
        REQUESTS_IN_FLIGHT: gauge "orca_requests_in_flight", SERVICE,
            "Requests and upgraded connections in progress.";
        REQUESTS_ABANDONED_LAST_MINUTE: gauge "orca_requests_abandoned_last_minute", SERVICE,
            "Requests of the last minute whose client waited, and left before the response.";
        REQUESTS_REFUSED_TOTAL: counter "orca_requests_refused_total", &["reason"],
            "Requests rejected by the proxy before routing or by a service's rules, or rejected or slowed at a limit, by reason.";
        BAD_RESPONSES_TOTAL: counter "orca_bad_responses_total", &["project", "service", "reason"],
            "Responses that were not forwarded completely, by reason.";
        CONNECTIONS_CUT_TOTAL: counter "orca_connections_cut_total", SERVICE,
            "Responses and upgraded connections that were aborted.";
        WEBSOCKETS_MOVED_TOTAL: counter "orca_websockets_moved_total", SERVICE,
            "WebSockets closed with code 1012 because their replica was replaced.";
    }

    "Bans" {
        BANS_ACTIVE: gauge "orca_bans_active", NODE,
            "Clients that are banned on a node.";
        BANS_TOTAL: counter "orca_bans_total", NODE,
            "Clients that a node has banned by the rule of a service.";
        BAN_DROPPED_PACKETS_TOTAL: counter "orca_ban_dropped_packets_total", NODE,
            "Packets of banned clients that the kernel dropped.";
    }

    "Exposed ports" {
        EXPOSED_CONNECTIONS_TOTAL: counter "orca_exposed_connections_total", &["project", "service", "port", "node", "by"],
            "Connections to exposed ports, by forwarding path: kernel or orca (userspace).";
        EXPOSED_PACKETS_TOTAL: counter "orca_exposed_packets_total", PORT,
            "Packets to exposed ports that the kernel forwarded to containers.";
        EXPOSED_BYTES_TOTAL: counter "orca_exposed_bytes_total", PORT,
            "Bytes to exposed ports that the kernel forwarded to containers.";
        EXPOSED_DROPPED_TOTAL: counter "orca_exposed_dropped_total", &["project", "service", "port", "node", "reason"],
            "Packets to exposed ports that were dropped or delayed, by reason.";
    }

    "Replicas" {
        REPLICAS_DESIRED: gauge "orca_replicas_wanted", SERVICE,
            "Desired number of replicas.";
        REPLICAS_READY: gauge "orca_replicas_ready", SERVICE,
            "Number of replicas that receive requests.";
        REPLICA_CPU_USAGE_CORES: gauge "orca_replica_cpu_usage_cores", REPLICA,
            "CPU use of a container, in cores.";
        REPLICA_CPU_LIMIT_CORES: gauge "orca_replica_cpu_limit_cores", REPLICA,
            "CPU limit of a container, in cores.";
        REPLICA_CPU_THROTTLED_RATIO: gauge "orca_replica_cpu_throttled_ratio", REPLICA,
            "Share of the scheduler periods of the last minute in which a container reached its CPU limit.";
        REPLICA_MEMORY_USAGE_BYTES: gauge "orca_replica_memory_usage_bytes", REPLICA,
            "Memory use of a container, without the cache that the kernel can reclaim.";
        REPLICA_MEMORY_LIMIT_BYTES: gauge "orca_replica_memory_limit_bytes", REPLICA,
            "Memory limit of a container.";
        REPLICA_RECENT_OOM_KILLS: gauge "orca_replica_recent_oom_kills", REPLICA,
            "Processes of a running container that were killed for lack of memory in the last 5 minutes.";
        REPLICA_RESTARTS_TOTAL: counter "orca_replica_restarts_total", REPLICA,
            "Restarts of a replica after an exit or a failed liveness probe.";
        REPLICA_ERROR_LINES_TOTAL: counter "orca_replica_error_lines_total", REPLICA,
            "Log lines of a replica that the diagnosis classifies as errors.";
    }

    "Jobs and schedules" {
        JOB_ACTIVE_RUNS: gauge "orca_job_active_runs", SERVICE,
            "Runs of a job that are waiting or running.";
        JOB_LAST_RUN_SUCCESS: gauge "orca_job_last_run_success", SERVICE,
            "1 if the last finished run of a job succeeded, else 0.";
        JOB_LAST_RUN_TIMESTAMP_SECONDS: gauge "orca_job_last_run_timestamp_seconds", SERVICE,
            "End of the last finished run of a job, in seconds since the Unix epoch.";
        JOB_LAST_SUCCESS_TIMESTAMP_SECONDS: gauge "orca_job_last_success_timestamp_seconds", SERVICE,
            "End of the last successful run among a job's retained runs, in seconds since the Unix epoch.";
        JOB_LAST_RUN_DURATION_SECONDS: gauge "orca_job_last_run_duration_seconds", SERVICE,
            "Time from the request of a job's last finished run to its end.";
        SCHEDULE_LAST_RUN_SUCCESS: gauge "orca_schedule_last_run_success", &["project", "service", "schedule"],
            "1 if the last scheduled run of a module succeeded; 0 if it failed or was skipped.";
        SCHEDULE_LAST_RUN_TIMESTAMP_SECONDS: gauge "orca_schedule_last_run_timestamp_seconds", &["project", "service", "schedule"],
            "Due time of the last scheduled run of a module, in seconds since the Unix epoch.";
    }

    "Wasm services" {
        MODULE_TERMINATIONS_TOTAL: counter "orca_module_terminations_total", SERVICE,
            "Module instances that were terminated before they finished; absent until the first.";
        MODULE_MEMORY_BYTES: gauge "orca_module_memory_bytes", NODE,
            "Memory that all module instances of a node can use together.";
        MODULE_MEMORY_USED_BYTES: gauge "orca_module_memory_used_bytes", NODE,
            "Memory that all module instances of a node use.";
        MODULE_MEMORY_REFUSED_TOTAL: counter "orca_module_memory_refused_total", SERVICE,
            "Requests and scheduled runs refused because modules had no memory left.";
    }

    "Backups and standbys" {
        BACKUP_LAST_SUCCESS_TIMESTAMP_SECONDS: gauge "orca_backup_last_success_timestamp_seconds", &["project", "volume"],
            "Time of the newest good backup of a volume, in seconds since the Unix epoch.";
        BACKUP_FAILING: gauge "orca_backup_failing", &["project", "volume"],
            "1 if the last backup of a volume failed or cannot be restored, else 0.";
        STANDBY_PROTECTED: gauge "orca_standby_protected", SERVICE,
            "1 if a database stays writable and loses no commit when either of its nodes fails, else 0.";
        STANDBY_LAG_BYTES: gauge "orca_standby_lag_bytes", SERVICE,
            "WAL that the connected standby of a database has not stored yet.";
        STANDBY_PRIMARY: gauge "orca_standby_primary", &["project", "service", "node"],
            "1 for the node with the primary of a database, and 0 for that with its standby.";
    }

    "Certificates" {
        CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS: gauge "orca_certificate_expiry_timestamp_seconds", &["host"],
            "Expiry time of a host's ACME certificate, in seconds since the Unix epoch.";
        SERVICE_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS: gauge "orca_service_certificate_expiry_timestamp_seconds", SERVICE,
            "Expiry time of a service's own certificate, in seconds since the Unix epoch.";
        NODE_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS: gauge "orca_node_certificate_expiry_timestamp_seconds", NODE,
            "Expiry time of a node's certificate, in seconds since the Unix epoch.";
        CA_CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS: gauge "orca_ca_certificate_expiry_timestamp_seconds", &["ca"],
            "Expiry time of the cluster CA or the edge CA, in seconds since the Unix epoch.";
    }

    "Nodes" {
        NODE_ALIVE: gauge "orca_node_alive", NODE,
            "1 if the node is reachable, else 0.";
        NODE_DISK_FREE_BYTES: gauge "orca_node_disk_free_bytes", NODE,
            "Free space on the fullest disk that has Orca's or Docker's data.";
        DISK_USED_BYTES: gauge "orca_disk_used_bytes", &["node", "path"],
            "Used space on a disk with Orca's data, Docker's data, a host directory or backups.";
        DISK_FREE_BYTES: gauge "orca_disk_free_bytes", &["node", "path"],
            "Free space on that disk.";
        DISK_FREE_INODES: gauge "orca_disk_free_inodes", &["node", "path"],
            "Free inodes on that disk, if it limits them.";
        VOLUME_SIZE_BYTES: gauge "orca_volume_size_bytes", &["project", "volume"],
            "Disk space that the current copy of a volume used when it was last measured.";
        NODE_CPU_CORES: gauge "orca_node_cpu_cores", NODE,
            "CPU capacity of a node.";
        NODE_CPU_USAGE_CORES: gauge "orca_node_cpu_usage_cores", NODE,
            "CPU use of all processes of a node in the last 10 seconds, in cores.";
        NODE_MEMORY_BYTES: gauge "orca_node_memory_bytes", NODE,
            "Memory capacity of a node.";
        NODE_MEMORY_USAGE_BYTES: gauge "orca_node_memory_usage_bytes", NODE,
            "Memory use of all processes of a node, without the cache that the kernel can reclaim.";
        NODE_CLOCK_SKEW_SECONDS: gauge "orca_node_clock_skew_seconds", NODE,
            "Time by which a node's clock is ahead of the leader's.";
        NODE_PRESSURE_RATIO: gauge "orca_node_pressure_ratio", &["node", "resource"],
            "Share of the last minute in which tasks of a node waited for a resource: cpu, memory or io.";
        RAFT_REPLICATION_LAG_ENTRIES: gauge "orca_raft_replication_lag_entries", NODE,
            "Entries of the leader's log that a voter has not acknowledged.";
    }

    "Log export" {
        LOG_LINES_SENT_TOTAL: counter "orca_log_lines_sent_total", COLLECTOR,
            "Log lines accepted by a collector.";
        LOG_LINES_LOST_TOTAL: counter "orca_log_lines_lost_total", COLLECTOR,
            "Log lines that were never delivered to a collector.";
        LOG_LINES_HELD: gauge "orca_log_lines_held", COLLECTOR,
            "Log lines queued for a collector.";
        COLLECTOR_FAILING: gauge "orca_collector_failing", COLLECTOR,
            "1 if the last request to a collector failed, else 0.";
    }

    "Each server" {
        RAFT_TERM: gauge "orca_raft_term", &[],
            "Current Raft term.";
        RAFT_LAST_INDEX: gauge "orca_raft_last_index", &[],
            "Index of the last entry in this node's Raft log.";
        RAFT_APPLIED_INDEX: gauge "orca_raft_applied_index", &[],
            "Index of the last entry that this node has applied.";
        RAFT_IS_LEADER: gauge "orca_raft_is_leader", &[],
            "1 if this node is the leader, else 0.";
        STATE_GENERATION: gauge "orca_state_generation", &[],
            "Number of changes to the cluster's state.";
        PROPOSALS_TOTAL: counter "orca_proposals_total", &[],
            "Number of changes requested by clients.";
        REFUSED_TOTAL: counter "orca_refused_total", &[],
            "Requests rejected by authentication or authorization.";
        AGENTS_CONNECTED: gauge "orca_agents_connected", &[],
            "Nodes whose agents are connected to this server.";
    }
}
