//! Idle connections for `bench/proxy.sh`: each receives one response and stays open. Reports when they are established,
//! and exits when its input closes.

#![expect(clippy::print_stdout, reason = "the script waits for what it says")]

use std::error::Error;
use std::io::{self, Read as _};

use orca_bench::Client;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [address, connections] = arguments.as_slice() else { return Err("usage: idle ADDRESS CONNECTIONS".into()) };

    let address = address.parse()?;
    let connections = connections.parse()?;
    let mut clients = Vec::with_capacity(connections);
    for _ in 0..connections {
        let mut client = Client::connect(address, "bench")?;
        client.get("/1k")?;
        clients.push(client);
    }

    println!("ready");
    io::stdin().read_to_end(&mut Vec::new())?;
    Ok(())
}
