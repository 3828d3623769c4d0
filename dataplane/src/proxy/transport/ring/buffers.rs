//! The receive buffers of a ring. The kernel selects one only when data has arrived, so a waiting connection has none. The
//! data is copied out with the completion, so a connection that does not read cannot keep a buffer from the others.

use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::io;
use std::ptr::NonNull;

use io_uring::IoUring;
use io_uring::types::BufRingEntry;

/// Enough for a typical request or response. The rest of a larger one is read directly.
pub const BUFFER_BYTES: usize = 8 << 10;
pub const BUFFER_GROUP: u16 = 0;
/// A power of two. If more receives complete in one turn, the others are read directly.
const BUFFER_COUNT: u16 = 128;
/// The largest page size of the supported architectures. The table of entries must begin on a page.
const TABLE_BYTES: usize = 64 << 10;
const LAYOUT: Layout = match Layout::from_size_align(TABLE_BYTES + BUFFER_COUNT as usize * BUFFER_BYTES, TABLE_BYTES) {
    Ok(layout) => layout,
    Err(_) => panic!("the alignment is a power of two"),
};

/// One allocation: the table of entries that is shared with the kernel, then the buffers.
#[derive(Debug)]
pub struct Buffers {
    memory: NonNull<u8>,
    /// The number of entries that were published, with wrap-around.
    tail: u16,
}

impl Buffers {
    /// # Safety
    ///
    /// The result must not be dropped while the ring has a receive in progress, and none may be submitted afterwards.
    pub unsafe fn register(ring: &IoUring) -> io::Result<Buffers> {
        // SAFETY: the layout is not empty.
        let memory = NonNull::new(unsafe { alloc(LAYOUT) }).unwrap_or_else(|| handle_alloc_error(LAYOUT));
        let mut buffers = Buffers { memory, tail: 0 };
        // SAFETY: the entries fit into the table. The buffers stay untouched, and take memory only once they are used.
        unsafe { memory.cast::<BufRingEntry>().write_bytes(0, BUFFER_COUNT.into()) };

        // SAFETY: the table is aligned and has room for the entries, and the caller keeps it for as long as it is used.
        unsafe {
            ring.submitter().register_buf_ring_with_flags(memory.as_ptr() as u64, BUFFER_COUNT, BUFFER_GROUP, 0)
        }?;
        (0..BUFFER_COUNT).for_each(|id| buffers.publish(id));

        Ok(buffers)
    }

    /// Copies the received bytes, and returns their buffer to the kernel.
    ///
    /// # Safety
    ///
    /// A completion must have reported this buffer, and it must not have been taken since.
    pub unsafe fn take(&mut self, id: u16, length: usize) -> Vec<u8> {
        assert!(id < BUFFER_COUNT && length <= BUFFER_BYTES, "the kernel reports only buffers that it was given");
        // SAFETY: the kernel has filled this range of the allocation, and writes to it again only after `publish`.
        let bytes = unsafe { std::slice::from_raw_parts(self.buffer(id), length) }.to_vec();
        self.publish(id);
        bytes
    }

    fn buffer(&self, id: u16) -> *mut u8 {
        self.memory.as_ptr().wrapping_add(TABLE_BYTES + usize::from(id) * BUFFER_BYTES)
    }

    fn publish(&mut self, id: u16) {
        let table = self.memory.cast::<BufRingEntry>().as_ptr();
        // SAFETY: the index is in the table. There are as many entries as buffers, so the kernel has consumed this one.
        let entry = unsafe { &mut *table.add(usize::from(self.tail % BUFFER_COUNT)) };
        entry.set_addr(self.buffer(id) as u64);
        entry.set_len(BUFFER_BYTES as u32);
        entry.set_bid(id);

        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the table is registered, and the new entry is complete.
        unsafe { BufRingEntry::publish_tail(table, self.tail) };
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        // SAFETY: the memory was allocated with this layout, and the caller of `register` ensures that it is unused.
        unsafe { dealloc(self.memory.as_ptr(), LAYOUT) };
    }
}
