//! `orca mcp`: a read-only server of the Model Context Protocol. It reads one JSON-RPC message from each line of standard
//! input, and handles the messages in order.

mod text;
mod tools;

use std::process::ExitCode;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use super::exit_success;
use crate::exit::Failure;
use crate::options::GlobalOptions;
use crate::output::Output;
use crate::signals::Signals;

/// The revisions of the protocol that begin with `initialize`, newest first. A client that also knows later ones falls back
/// to these when `server/discover` is an unknown method.
const PROTOCOL_VERSIONS: [&str; 4] = ["2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05"];
const MESSAGE_BYTES_MAX: usize = 1 << 20;

const INSTRUCTIONS: &str = "Reads the state of an Orca cluster, which runs containers and Wasm services. Begin with \
    `status`, then use `why` for a service that has a problem. These tools change nothing; the user makes changes with the \
    `orca` command.";

const PARSE_ERROR: i32 = -32700;
const INVALID_REQUEST: i32 = -32600;
const METHOD_NOT_FOUND: i32 = -32601;
const INVALID_PARAMS: i32 = -32602;

pub async fn run(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let mut signals = Signals::install();
    tokio::select! {
        result = serve(global, output) => result,
        () = signals.recv() => exit_success(),
    }
}

/// Serves until the client closes standard input.
async fn serve(global: &GlobalOptions, output: &Output) -> Result<ExitCode, Failure> {
    let mut input = BufReader::new(tokio::io::stdin());
    loop {
        let mut line = Vec::new();
        let read = (&mut input).take(MESSAGE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut line).await;
        match read.map_err(|error| Failure::general(format!("cannot read standard input: {error}")))? {
            0 => return exit_success(),
            length if length > MESSAGE_BYTES_MAX => {
                let message = format!("a message is longer than {MESSAGE_BYTES_MAX} bytes");
                return Err(Failure::invalid_input(message).with_fix("send one JSON-RPC message on each line"));
            }
            _ if line.trim_ascii().is_empty() => {}
            _ => {
                if let Some(response) = respond_to_line(&line, global).await {
                    output.print(&format!("{response}\n"));
                }
            }
        }
    }
}

async fn respond_to_line(line: &[u8], global: &GlobalOptions) -> Option<Value> {
    match serde_json::from_slice(line) {
        // Only the revision 2025-03-26 has batches.
        Ok(Value::Array(batch)) if !batch.is_empty() => {
            let mut responses = Vec::new();
            for message in &batch {
                responses.extend(respond(message, global).await);
            }
            (!responses.is_empty()).then_some(Value::Array(responses))
        }
        Ok(message) => respond(&message, global).await,
        Err(error) => Some(error_response(&Value::Null, PARSE_ERROR, &error.to_string())),
    }
}

/// A notification has no response.
async fn respond(message: &Value, global: &GlobalOptions) -> Option<Value> {
    let Some(method) = message["method"].as_str() else {
        return Some(error_response(&message["id"], INVALID_REQUEST, "the message has no method"));
    };
    let id = message.get("id")?;
    let parameters = &message["params"];

    let result = match method {
        "initialize" => initialize(&parameters["protocolVersion"]),
        "ping" => json!({}),
        "tools/list" => json!({ "tools": tools::definitions() }),
        "tools/call" => {
            let name = parameters["name"].as_str().unwrap_or_default();
            match Box::pin(tools::call(name, &parameters["arguments"], global)).await {
                Some(result) => result,
                None => return Some(error_response(id, INVALID_PARAMS, "there is no such tool; see `tools/list`")),
            }
        }
        _ => return Some(error_response(id, METHOD_NOT_FOUND, "there is no such method")),
    };
    Some(json!({ "jsonrpc": "2.0", "id": id, "result": result }))
}

fn initialize(requested: &Value) -> Value {
    let version = PROTOCOL_VERSIONS.into_iter().find(|version| requested == version).unwrap_or(PROTOCOL_VERSIONS[0]);
    json!({
        "protocolVersion": version,
        "capabilities": { "tools": {} },
        "serverInfo": { "name": "orca", "version": env!("CARGO_PKG_VERSION") },
        "instructions": INSTRUCTIONS,
    })
}

fn error_response(id: &Value, code: i32, message: &str) -> Value {
    json!({ "jsonrpc": "2.0", "id": id, "error": { "code": code, "message": message } })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn exchange(line: &str) -> Value {
        respond_to_line(line.as_bytes(), &GlobalOptions::default()).await.unwrap_or_default()
    }

    #[tokio::test]
    async fn an_unknown_revision_gets_the_newest_one() {
        for (requested, expected) in [("2024-11-05", "2024-11-05"), ("1.0", "2025-11-25")] {
            let request = json!({ "id": 1, "method": "initialize", "params": { "protocolVersion": requested } });
            assert_eq!(exchange(&request.to_string()).await["result"]["protocolVersion"], expected);
        }
    }

    #[tokio::test]
    async fn an_invalid_message_gets_an_error_and_a_notification_nothing() {
        for (line, code) in [
            ("{", PARSE_ERROR),
            ("[]", INVALID_REQUEST),
            ("7", INVALID_REQUEST),
            (r#"{"id":1,"method":"server/discover"}"#, METHOD_NOT_FOUND),
            (r#"{"id":1,"method":"tools/call","params":{"name":"deploy"}}"#, INVALID_PARAMS),
        ] {
            assert_eq!(exchange(line).await["error"]["code"], code, "{line}");
        }

        assert_eq!(exchange(r#"{"method":"notifications/initialized"}"#).await, Value::Null);
        let batch = exchange(r#"[{"method":"notifications/initialized"},{"id":"a","method":"ping"}]"#).await;
        assert_eq!(batch, json!([{ "jsonrpc": "2.0", "id": "a", "result": {} }]));
    }
}
