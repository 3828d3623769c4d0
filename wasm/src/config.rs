//! The wasmtime configuration and its limits. The server and the compiler process must use the same settings, or the
//! server cannot load the compiled code.

use std::time::Duration;

use orca_source::component::interfaces::WasiVersion;
use wasmtime::{Config, Enabled, Engine, InstanceAllocationStrategy, PoolingAllocationConfig};

use super::inspect;

/// The time slice of a running instance, and the resolution of deadlines.
pub(super) const EPOCH_TICK: Duration = Duration::from_millis(2);
/// Maximum concurrent instances on a node, across all services. Each reserves 4 GiB of address space (not memory).
pub(super) const INSTANCES_MAX: u32 = 1_000;
/// Maximum concurrent linear memories, across all instances.
pub(super) const MEMORIES_MAX: u32 = INSTANCES_MAX * 2;
/// The pool size where the 8 TiB for [`MEMORIES_MAX`] cannot be reserved. Some ARM64 kernels give a process 512 GiB of
/// addresses, of which about two thirds are contiguous.
pub(super) const MEMORIES_MIN: u32 = 64;
/// Maximum entries in all tables of an instance, which hold the functions that are called through pointers. Large
/// interpreters have some tens of thousands.
pub(super) const TABLE_ENTRIES_MAX: usize = 20_000;
/// Maximum modules in one component: the main module, toolchain shims and the parts of an interpreter.
pub(super) const CORE_INSTANCES_MAX: usize = 64;
/// The part of a finished instance's stack that stays resident for reuse.
const RESIDENT_STACK_BYTES: usize = 16 << 10;
/// Idle pool slots that keep resident memory.
const WARM_SLOTS_MAX: u32 = 32;

/// Creates an engine with a pool of `memories` linear memories, or of [`MEMORIES_MIN`] if the address space is too small
/// for that. Returns the size of the pool too.
pub(super) fn create_engine(
    version: WasiVersion,
    resident_bytes: usize,
    memories: u32,
) -> wasmtime::Result<(Engine, u32)> {
    let error = match Engine::new(&config(version, resident_bytes, memories)) {
        Ok(engine) => return Ok((engine, memories)),
        Err(error) => error,
    };

    let engine = Engine::new(&config(version, resident_bytes, MEMORIES_MIN))?;
    tracing::warn!(
        error = format!("{error:#}"),
        instances_max = MEMORIES_MIN,
        "cannot reserve the usual address space for Wasm instances; fewer can run concurrently on this node"
    );
    Ok((engine, MEMORIES_MIN))
}

/// The engine's settings. Of the arguments, only the version affects the compiled code.
pub(super) fn config(version: WasiVersion, resident_bytes: usize, memories: u32) -> Config {
    let mut pool = PoolingAllocationConfig::new();
    pool.total_component_instances(INSTANCES_MAX)
        .total_stacks(INSTANCES_MAX)
        .total_memories(memories)
        .total_tables(INSTANCES_MAX * 4)
        .total_core_instances(INSTANCES_MAX * 8)
        .max_core_instances_per_component(CORE_INSTANCES_MAX as u32)
        .max_memories_per_component(CORE_INSTANCES_MAX as u32)
        .max_tables_per_component(CORE_INSTANCES_MAX as u32)
        .table_elements(TABLE_ENTRIES_MAX)
        .linear_memory_keep_resident(resident_bytes)
        .table_keep_resident(resident_bytes / 8)
        // Otherwise each stack would stay resident at its peak size.
        .async_stack_keep_resident(RESIDENT_STACK_BYTES)
        // If the kernel can report which pages an instance wrote, only those are cleared.
        .pagemap_scan(Enabled::Auto)
        .max_unused_warm_slots(WARM_SLOTS_MAX);

    let mut config = Config::new();
    inspect::disable_unsupported_features(&mut config, version);
    config
        .wasm_component_model(true)
        // Its bookkeeping slows down every call between an instance and the host.
        .concurrency_support(version == WasiVersion::P3)
        // Only native debuggers read it. It enlarges the code, and registering it slows down loading.
        .native_unwind_info(false)
        .epoch_interruption(true)
        .async_stack_zeroing(true)
        .allocation_strategy(InstanceAllocationStrategy::Pooling(pool));
    config
}

#[cfg(test)]
mod tests {
    use super::super::cache::compiler_key;
    use super::inspect::tests::{component_with_module, core_module_with};
    use super::*;

    #[test]
    fn the_engine_disables_unsupported_features() {
        let bytes = component_with_module(&core_module_with(&[(5, &[1, 4, 1])]));
        let engine = Engine::new(&config(WasiVersion::P2, 0, MEMORIES_MIN)).expect("an engine");
        assert!(engine.precompile_component(&bytes).is_err());

        // Code compiled with the feature enabled belongs to another engine, so its files are cache misses.
        let mut memory64_config = config(WasiVersion::P2, 0, MEMORIES_MIN);
        memory64_config.wasm_memory64(true);
        let other = Engine::new(&memory64_config).expect("an engine");

        assert_ne!(compiler_key(&engine), compiler_key(&other));
        assert_eq!(
            compiler_key(&engine),
            compiler_key(&Engine::new(&config(WasiVersion::P2, 64 << 10, MEMORIES_MAX)).expect("an engine"))
        );
    }

    #[test]
    fn a_pool_that_exceeds_the_address_space_is_reduced() {
        // This pool would need 4 PiB of address space.
        let (_, memories) = create_engine(WasiVersion::P2, 0, 1 << 20).expect("an engine");
        assert_eq!(memories, MEMORIES_MIN);
        assert_eq!(create_engine(WasiVersion::P2, 0, MEMORIES_MIN + 1).expect("an engine").1, MEMORIES_MIN + 1);
    }
}
