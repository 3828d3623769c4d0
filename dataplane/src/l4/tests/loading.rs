//! The errors that an operator sees when a program does not load.

use std::process::Command;

use object::{Object as _, ObjectSection as _, ObjectSymbol as _};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::relay::enter_network;
use super::skip;
use crate::l4::{Config, EbpfBalancer, OBJECT, Unavailable, XdpMode};

/// `r0 = r5`. No program may read that register before writing it.
const INVALID_INSTRUCTION: [u8; 8] = [0xbf, 0x50, 0, 0, 0, 0, 0, 0];

/// Loads an eBPF object for a tap device in a new network namespace. Returns the description of the attached hooks.
fn open(name: &str, object: &[u8], dropped_capabilities: CapabilitySet) -> Result<String, Unavailable> {
    enter_network();
    assert!(Command::new("ip").args(["tuntap", "add", "dev", "tap0", "mode", "tap"]).status().unwrap().success());
    let pins = format!("/sys/fs/bpf/orca-loading-{}-{name}", std::process::id()).into();
    let config = Config { pins, devices: vec!["tap0".to_owned()], addresses: Vec::new(), xdp: XdpMode::On };

    // Capabilities belong to a thread.
    let all = capabilities(None).unwrap();
    let mut reduced = all;
    reduced.effective.remove(dropped_capabilities);
    set_capabilities(None, reduced).unwrap();

    let opened = EbpfBalancer::open_object(&config, object);
    set_capabilities(None, all).unwrap();
    EbpfBalancer::remove(&config.pins).unwrap();
    opened.map(|balancer| balancer.summary())
}

/// The object with an invalid first instruction in one program.
fn with_invalid_instruction(program: &str) -> Vec<u8> {
    let file = object::File::parse(OBJECT).unwrap();
    let symbol = file.symbol_by_name(program).unwrap();
    let (section, _) = file.section_by_index(symbol.section_index().unwrap()).unwrap().file_range().unwrap();
    let mut changed = OBJECT.to_vec();
    changed[(section + symbol.address()) as usize..][..INVALID_INSTRUCTION.len()].copy_from_slice(&INVALID_INSTRUCTION);
    changed
}

#[test]
fn a_rejected_program_is_reported_with_the_verifiers_reason() {
    if skip::should_skip_without_root() {
        return;
    }
    let error = open("rejected", &with_invalid_instruction("leave"), CapabilitySet::empty()).unwrap_err().to_string();
    assert!(error.starts_with("the kernel's verifier rejected") && error.contains("R5 !read_ok"), "{error}");
    assert!(!error.contains("root"), "{error}");
}

#[test]
fn tc_takes_over_when_the_xdp_program_does_not_load() {
    if skip::should_skip_without_root() {
        return;
    }
    let summary = open("xdp", &with_invalid_instruction("guard"), CapabilitySet::empty()).unwrap();
    assert!(summary.contains("tap0 uses tc") && summary.contains("R5 !read_ok"), "{summary}");
}

#[test]
fn the_error_names_the_capability_that_root_lacks() {
    if skip::should_skip_without_root() {
        return;
    }
    for (name, capability) in [
        ("CAP_BPF", CapabilitySet::BPF),
        ("CAP_PERFMON", CapabilitySet::PERFMON),
        ("CAP_NET_ADMIN", CapabilitySet::NET_ADMIN),
    ] {
        // The kernel accepts CAP_SYS_ADMIN in place of each.
        let error = open(name, OBJECT, capability | CapabilitySet::SYS_ADMIN).unwrap_err().to_string();
        assert!(error.contains(&format!("lacks {name},")) && !error.contains("as root"), "{error}");
    }
}
