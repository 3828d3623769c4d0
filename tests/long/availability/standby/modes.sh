# shellcheck shell=bash
# Holds the database in a mode that normally passes quickly, and applies faults there.
# shellcheck disable=SC2016,SC2317 # `survive` evaluates its arguments.
# shellcheck source=tests/long/availability/standby.sh
. "$(dirname "${BASH_SOURCE[0]}")/../standby.sh"

# Commits wait for the stopped receiver, so the primary continues without it.
enter_alone() {
    signal_process "$standby" STOP walreceiver
    within 60 has_mode alone
}

# The barrier needs a checkpoint.
enter_joining() {
    local receiver=$standby
    enter_alone
    signal_process "$primary" STOP checkpointer
    resume_database "$receiver"
    within 60 has_mode joining
}

# So does the shutdown of the primary.
enter_switching() {
    signal_process "$primary" STOP checkpointer
    start_client orca standby switchover shop/db -y
    within 30 has_mode switching
}

# Resumes the processes of the database's container on a machine, if it still has one.
resume_database() {
    local container
    for container in $(database_container "$1"); do
        bed sh "$1" docker exec "$container" kill -CONT -1 || true
    done
}

resume_databases() {
    resume_database 1
    resume_database 2
}

change_leader() {
    local leader
    leader=$(machine_with leads)
    bed pause "$leader" --only orca
    within 60 has_other_leader "$leader"
    bed resume "$leader" --only orca
}

has_other_leader() {
    local leader
    leader=$(machine_with leads) && [ "$leader" != "$1" ]
}

# $1 is `alone`, `joining` or `switching`.
survive_faults_in_mode() {
    survive "$1: kill the primary" any "enter_$1; "'bed kill $P' 'bed start $P; resume_database $S'
    survive "$1: change the leader" any "enter_$1; change_leader" resume_databases
    survive "$1: kill the standby" any "enter_$1; "'bed kill $S' 'bed start $S; resume_database $P'
    survive "$1: partition the primary" any "enter_$1; "'bed cut $P; resume_databases' 'bed heal'
    survive "$1: pause the primary" any "enter_$1; "'bed pause $P' 'bed resume $P; resume_databases'
    survive "$1: Orca hangs on the primary" any "enter_$1; "'bed pause $P --only orca; resume_databases' \
        'bed resume $P --only orca'
}
