//! Collects the output of Git up to a limit. A repository of a few kilobytes can list billions of files, because its
//! directories can share one tree, and a host can send messages indefinitely.

use std::io;
use std::process::{Output, Stdio};

use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;

/// Enough to list the files of the largest checkout, with paths of 250 bytes.
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

/// Runs the command. Returns `None`, and kills the process, if its output exceeds the limit.
pub async fn read_limited_output(command: &mut Command) -> io::Result<Option<Output>> {
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let stdout = read_stream(child.stdout.take().expect("piped"));
    let stderr = read_stream(child.stderr.take().expect("piped"));

    match tokio::try_join!(stdout, stderr) {
        Ok((stdout, stderr)) => Ok(Some(Output { status: child.wait().await?, stdout, stderr })),
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Ok(None),
        Err(error) => Err(error),
    }
}

async fn read_stream(stream: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(OUTPUT_BYTES_MAX + 1).read_to_end(&mut bytes).await?;
    if bytes.len() as u64 > OUTPUT_BYTES_MAX { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(bytes) }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn run_script(script: &str) -> Option<Output> {
        read_limited_output(Command::new("/bin/sh").args(["-c", script])).await.unwrap()
    }

    #[tokio::test]
    async fn endless_output_on_either_stream_is_cut_off() {
        assert_eq!(run_script("exec cat /dev/zero").await, None);
        assert_eq!(run_script("exec cat /dev/zero >&2").await, None);

        let output = run_script("printf a; printf b >&2; exit 3").await.unwrap();
        assert_eq!((output.status.code(), output.stdout, output.stderr), (Some(3), b"a".to_vec(), b"b".to_vec()));
    }
}
