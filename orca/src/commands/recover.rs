//! `recover`: makes the server on this machine the only voter after the majority of the servers is lost.

use std::process::ExitCode;

use orca_client::commands::exit_success;
use orca_client::exit::{Exit, Failure};
use orca_client::host::RecoverArgs;
use orca_client::output::Output;
use orca_control::bootstrap::recover::{RecoverError, RecoveryPlan, SurvivingServer};
use serde::Serialize;

use crate::daemon::data_dir;

pub async fn run(args: &RecoverArgs, output: &Output) -> Result<ExitCode, Failure> {
    #[derive(Serialize)]
    struct RecoverOutput {
        #[serde(rename = "index")]
        log_index: u64,
        #[serde(rename = "dropped")]
        dropped_servers: Vec<String>,
    }

    let data_dir = args.data_dir.clone().map_or_else(data_dir::default_data_dir, Ok)?;
    let address = data_dir::recorded_address(&data_dir).ok_or_else(|| {
        Failure::general(format!("no server is running in {}", data_dir.display())).with_fix(
            "run the command as root on a surviving server while Orca is running, with --data-dir DIR if needed",
        )
    })?;
    let survivor = SurvivingServer::open(&data_dir, address).map_err(|error| recover_failure(&error))?;
    let plan = survivor.plan().await.map_err(|error| recover_failure(&error))?;

    let effect = format!(
        "this server becomes the only voter, with its log up to index {}. Dropped servers: {}. Changes that only \
         they have received are lost. Continue only if they are off: servers that are merely unreachable may still \
         accept changes.",
        plan.index,
        plan.dropped.join(", ")
    );
    output.warn(&effect);
    output.confirm("Recover the cluster from this server?")?;

    let operator = std::env::var("SUDO_USER").or_else(|_| std::env::var("USER")).unwrap_or_else(|_| "root".to_owned());
    let RecoveryPlan { index, dropped } = survivor.recover(operator).await.map_err(|error| recover_failure(&error))?;
    if output.json {
        output.print_json("recovered", &RecoverOutput { log_index: index, dropped_servers: dropped });
    } else {
        output.print(&format!(
            "Recovered the cluster at log index {index}. The old store is kept in {}.\nA dropped server rejoins when \
             it starts. Remove one that is lost permanently with `orca node rm NODE --force`.\n",
            orca_control::Layout::new(&data_dir).raft_dir().display()
        ));
    }
    exit_success()
}

fn recover_failure(error: &RecoverError) -> Failure {
    let is_precondition = matches!(error, RecoverError::HasQuorum | RecoverError::Behind { .. });
    Failure::from_error(if is_precondition { Exit::Conflict } else { Exit::General }, error)
}
