//! Enables identical code folding, which merges duplicate generic instantiations and makes the binary several percent
//! smaller. This is safe, because Rust guarantees nothing about function addresses. It applies only where rustc links
//! with its own LLD; other linkers do not support the option.

/// The target that uses LLD by default since Rust 1.90.
const LINKED_BY_LLD: &str = "x86_64-unknown-linux-gnu";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    let variable = |name| std::env::var(name).unwrap_or_default();
    if variable("PROFILE") == "release" && variable("TARGET") == LINKED_BY_LLD {
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
    }
}
