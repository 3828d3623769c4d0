//! Returns free memory to the operating system.
//!
//! The allocator retains freed memory in each thread's arena. After hundreds of deploys, that is most of the process's
//! resident memory. The heap is trimmed only after the process has grown. The pages of the executable are released once,
//! because much of the code that start-up runs is not needed again.

use std::time::Duration;

use tokio::time::sleep;
use tracing::debug;

/// The interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The growth since the last trim that justifies another. A trim walks all free memory, which takes a few milliseconds.
const GROWTH_BYTES: u64 = 2 << 20;

/// The size from which an allocation has its own mapping, and the most free memory that stays at the top of an arena. It
/// exceeds the proxy's buffers.
#[cfg(target_env = "gnu")]
const THRESHOLD_BYTES: libc::c_int = 512 << 10;

/// Decides when to trim the heap.
#[derive(Debug, Default)]
struct TrimSchedule {
    /// The lowest resident size since the last trim, including immediately after it.
    resident_min: Option<u64>,
}

impl TrimSchedule {
    /// Whether a trim is due. The first check is always due, because start-up uses much memory that is not needed
    /// again.
    fn is_due(&mut self, resident: u64) -> bool {
        let is_due = self.resident_min.is_none_or(|resident_min| resident >= resident_min.saturating_add(GROWTH_BYTES));
        self.resident_min = Some(self.resident_min.unwrap_or(resident).min(resident));
        is_due
    }

    fn record_trim(&mut self, resident: u64) {
        self.resident_min = Some(resident);
    }
}

/// Stops glibc from raising its thresholds whenever a large allocation is freed, such as a Raft snapshot. Each thread's
/// arena would then keep several MB at its top, which a trim does not release. Call it before any thread starts.
pub fn set_allocator_thresholds() {
    #[cfg(target_env = "gnu")]
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: the call takes no pointers, and affects only later allocations. If it fails, the default remains.
        unsafe { libc::mallopt(parameter, THRESHOLD_BYTES) };
    }
}

/// Checks memory use periodically, forever.
pub async fn trim_periodically() {
    let mut schedule = TrimSchedule::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(before) = resident_bytes() else { return };
        let is_first = schedule.resident_min.is_none();
        if schedule.is_due(before) {
            let release = move || {
                trim();
                if is_first {
                    release_executable();
                }
            };
            // A trim walks all free memory, so it must not block a runtime thread.
            if orca_task::spawn_blocking(release).await.is_err() {
                return;
            }
            let after = resident_bytes().unwrap_or(before);
            debug!(before, after, "released free memory");
            schedule.record_trim(after);
        }
    }
}

#[cfg(target_env = "gnu")]
fn trim() {
    // SAFETY: `malloc_trim` takes the locks of the arenas itself and may be called from any thread at any time. It
    // touches no memory that is in use. Its result only reports whether it had any effect.
    unsafe { libc::malloc_trim(0) };
}

/// Other allocators have no such function.
#[cfg(not(target_env = "gnu"))]
fn trim() {}

/// Removes the executable's read-only pages from the resident set. They stay in the page cache, where the kernel can
/// reclaim them, and are mapped again on use. Returns the size of the released address ranges.
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
fn release_executable() -> usize {
    // SAFETY: only `dl_iterate_phdr` calls this function, with the arguments that are described below.
    unsafe extern "C" fn visit(info: *mut libc::dl_phdr_info, _: usize, total: *mut libc::c_void) -> libc::c_int {
        // SAFETY: the loader passes a valid description, and `total` is the caller's exclusive `usize`.
        let (info, total) = unsafe { (&*info, &mut *total.cast::<usize>()) };
        // SAFETY: the description points to this number of program headers, which stay mapped.
        let headers = unsafe { std::slice::from_raw_parts(info.dlpi_phdr, usize::from(info.dlpi_phnum)) };
        // SAFETY: the call has no preconditions.
        let Ok(page) = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }) else { return 1 };
        // Relocated data is in segments with the write flag, even if the loader has protected it since.
        for header in headers.iter().filter(|header| header.p_type == libc::PT_LOAD && header.p_flags & libc::PF_W == 0)
        {
            let address = info.dlpi_addr.wrapping_add(header.p_vaddr) as usize;
            // Only whole pages, because a partial one may be shared with a writable segment.
            let start = address.next_multiple_of(page);
            let end = (address + header.p_filesz as usize) / page * page;
            if start >= end {
                continue;
            }
            // SAFETY: these pages are a file mapping that is never written, so the next access reads the same bytes.
            if unsafe { libc::madvise(start as *mut libc::c_void, end - start, libc::MADV_DONTNEED) } == 0 {
                *total += end - start;
            }
        }
        // The first object is the executable. A result other than 0 ends the iteration.
        1
    }
    let mut total = 0_usize;
    // SAFETY: `visit` has the required signature, and `total` outlives the call.
    unsafe { libc::dl_iterate_phdr(Some(visit), (&raw mut total).cast()) };
    total
}

#[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
fn release_executable() -> usize {
    0
}

/// The resident memory of this process, in bytes.
fn resident_bytes() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trim_is_due_only_at_the_first_check_and_after_growth() {
        let mut schedule = TrimSchedule::default();
        let mib = |count: u64| count << 20;
        assert!(schedule.is_due(mib(60)));
        schedule.record_trim(mib(40));
        assert!(!schedule.is_due(mib(41)));
        assert!(!schedule.is_due(mib(30)));
        assert!(schedule.is_due(mib(32)), "growth is measured from the minimum");
        schedule.record_trim(mib(32));
        assert!(!schedule.is_due(mib(33)));
    }

    #[test]
    #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
    fn releasing_the_executable_preserves_relocated_and_modified_data() {
        static RELOCATED: [&str; 2] = ["first", "second"];
        static MODIFIED: std::sync::Mutex<u32> = std::sync::Mutex::new(1);
        *MODIFIED.lock().unwrap() = 2;
        assert!(release_executable() > 1 << 20);
        assert_eq!(*std::hint::black_box(&RELOCATED), ["first", "second"]);
        assert_eq!(*MODIFIED.lock().unwrap(), 2);
    }

    #[test]
    #[cfg(target_env = "gnu")]
    fn a_large_allocation_has_its_own_mapping_even_after_a_larger_one_was_freed() {
        set_allocator_thresholds();
        drop(std::hint::black_box(Vec::<u8>::with_capacity(16 << 20)));

        // A mapping starts with the allocator's header of two words.
        let block = std::hint::black_box(Vec::<u8>::with_capacity(4 << 20));
        assert_eq!(block.as_ptr().addr() % 4096, 2 * size_of::<usize>());
    }

    #[test]
    fn freed_small_allocations_are_returned_to_the_system() {
        let before = resident_bytes().unwrap();
        let mut pieces: Vec<Vec<u8>> = (0..100_000).map(|_| vec![1; 1_000]).collect();
        // The last allocation prevents the heap from shrinking automatically.
        let last = pieces.pop();
        drop(pieces);
        trim();
        assert!(resident_bytes().unwrap() < before + (50 << 20), "most of the 100 MB was not released");
        drop(last);
    }
}
