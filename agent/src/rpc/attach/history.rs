//! The newest output of an attached container, from which a client resumes after a lost connection.

use std::collections::VecDeque;

use crate::docker::Output;

/// This exceeds the output that can be in transit: the window of a stream is 1 MiB, and a client is at
/// most three streams away.
const SIZE_MAX: usize = 4 << 20;

#[derive(Debug, Default)]
pub struct History {
    chunks: VecDeque<Output>,
    /// The offset of the first chunk, in bytes of both streams together.
    start_offset: u64,
    size: usize,
}

impl History {
    pub fn push(&mut self, chunk: Output) {
        self.size += size(&chunk);
        self.chunks.push_back(chunk);
        while self.size > SIZE_MAX
            && let Some(oldest) = self.chunks.pop_front()
        {
            self.size -= size(&oldest);
            self.start_offset += oldest.bytes.len() as u64;
        }
    }

    /// Everything after `offset`; `None` if a part of that is no longer kept, or the output is shorter.
    pub fn after(&self, offset: u64) -> Option<Vec<Output>> {
        let mut to_skip = usize::try_from(offset.checked_sub(self.start_offset)?).ok()?;
        let mut rest = Vec::new();
        for Output { source, bytes } in &self.chunks {
            let skipped = to_skip.min(bytes.len());
            to_skip -= skipped;
            if skipped < bytes.len() {
                rest.push(Output { source: *source, bytes: bytes.slice(skipped..) });
            }
        }
        (to_skip == 0).then_some(rest)
    }
}

/// The memory that a chunk uses.
pub fn size(chunk: &Output) -> usize {
    size_of::<Output>() + chunk.bytes.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::Source;

    fn chunk(source: Source, text: &str) -> Output {
        Output { source, bytes: text.to_owned().into() }
    }

    #[test]
    fn a_client_resumes_at_its_offset_unless_that_output_was_evicted() {
        let mut history = History::default();
        assert_eq!(history.after(0), Some(Vec::new()));
        history.push(chunk(Source::Stdout, "abc"));
        history.push(chunk(Source::Stderr, "de"));
        assert_eq!(history.after(1), Some(vec![chunk(Source::Stdout, "bc"), chunk(Source::Stderr, "de")]));
        assert_eq!(history.after(5), Some(Vec::new()));
        assert_eq!(history.after(6), None);

        let large = chunk(Source::Stdout, &"x".repeat(SIZE_MAX - size_of::<Output>()));
        history.push(large.clone());
        assert_eq!(history.after(4), None);
        assert!(history.after(5) == Some(vec![large]));
    }
}
