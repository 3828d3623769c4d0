//! Has the kernel of this network namespace balance one port, for `bench/l4.sh`.
//!
//! ```text
//! expose PINS DEVICE PORT BACKEND:PORT    programs and tables stay when it has ended
//! expose PINS                             takes them out again
//! ```

use std::collections::BTreeSet;
use std::error::Error;

use orca_dataplane::l4::{Backend, CALLS_TO_SETTLE, Config, Exposed, Kernel, Protocol, XdpMode};

fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let (pins, device, port, address) = match words.as_slice() {
        [pins] => return Ok(Kernel::remove(pins.as_ref())?),
        [pins, device, port, address] => (pins.into(), device.clone(), port.parse()?, address.parse()?),
        _ => return Err("usage: expose PINS [DEVICE PORT BACKEND:PORT]".into()),
    };
    let mut kernel = Kernel::open(&Config { pins, devices: vec![device], addresses: Vec::new(), xdp: XdpMode::Auto })?;
    let exposed = Exposed {
        port,
        protocol: Protocol::Tcp,
        from: Vec::new(),
        packets_per_second: None,
        connections_per_second: None,
        spread: false,
        nodes: Vec::new(),
        backends: vec![Backend { id: 1, address, weight: 1, draining: false }],
    };
    if let Some(unreached) = kernel.apply(&[exposed], &BTreeSet::new())?.pop() {
        return Err(unreached.why.into());
    }
    // The state that a running agent reaches after a few seconds.
    for _ in 0..CALLS_TO_SETTLE {
        kernel.maintain()?;
    }
    Ok(())
}
