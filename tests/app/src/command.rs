//! The commands that `exec` can run inside the container.

use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use crate::{reach, resolver, sys};

/// How long [`watch_terminal_size`] waits for the terminal to change.
const RESIZE_WAIT_MAX: Duration = Duration::from_secs(10);

pub fn run(name: &str, arguments: &[String]) -> ExitCode {
    match name {
        "echo" => sys::print(format!("{}\n", arguments.join(" ")).as_bytes()),
        "complain" => eprintln!("{}", arguments.join(" ")),
        "cat" => cat(),
        "env" => match arguments.first().and_then(|name| std::env::var(name).ok()) {
            Some(value) => sys::print(format!("{value}\n").as_bytes()),
            None => return ExitCode::FAILURE,
        },
        "exit" => {
            let code = arguments.first().and_then(|code| code.parse().ok()).unwrap_or(1);
            let message = arguments.get(1).map_or_else(|| format!("exit {code}"), String::clone);
            sys::print(format!("{message}\n").as_bytes());
            return ExitCode::from(code);
        }
        "quit" => return ExitCode::from(arguments.first().and_then(|code| code.parse::<u8>().ok()).unwrap_or(1)),
        "sleep" => thread::sleep(Duration::from_millis(
            arguments.first().and_then(|millis| millis.parse().ok()).unwrap_or(1000),
        )),
        "bytes" => return print_bytes(arguments),
        "write" => return write_line(arguments),
        "step" => return write_sequence(arguments),
        "raise" => {
            sys::raise(arguments.first().and_then(|number| number.parse().ok()).unwrap_or(11));
        }
        "spin" => loop {
            std::hint::spin_loop();
        },
        "size" => watch_terminal_size(),
        "fetch" => return fetch(arguments),
        "talk" => return fetch_repeatedly(arguments),
        "reach" => reach::run(arguments),
        "datagrams" => {
            let [host] = arguments else { return ExitCode::from(2) };
            if let Err(error) = reach::exchange_repeatedly(host) {
                eprintln!("{host}: {error}");
                return ExitCode::FAILURE;
            }
        }
        "resolver" => {
            let [address] = arguments else { return ExitCode::from(2) };
            if let Err(error) = resolver::serve(address) {
                eprintln!("cannot serve DNS on {address}: {error}");
                return ExitCode::FAILURE;
            }
        }
        other => {
            sys::print(
                format!(
                    "no command `{other}`: echo, complain, cat, env, exit, quit, sleep, bytes, write, step, raise, spin, size, fetch, talk, reach, datagrams, resolver\n"
                )
                .as_bytes(),
            );
            return ExitCode::from(2);
        }
    }

    ExitCode::SUCCESS
}

/// `bytes COUNT [MILLISECONDS]`: writes COUNT bytes to standard output; the byte at offset N is N modulo 251. After the
/// pause, writes `done` without a newline to standard error.
fn print_bytes(arguments: &[String]) -> ExitCode {
    let number = |index: usize| arguments.get(index).and_then(|number| number.parse::<u64>().ok());
    let Some(count) = number(0) else { return ExitCode::from(2) };
    let block: Vec<u8> = (0..251).cycle().take(251 * 256).collect();
    for offset in (0..count).step_by(block.len()) {
        sys::print(&block[..(count - offset).min(block.len() as u64) as usize]);
    }

    thread::sleep(Duration::from_millis(number(1).unwrap_or(0)));
    eprint!("done");
    ExitCode::SUCCESS
}

/// `write PATH`: writes a line to the file. Fails with the system's error message, as most programs do.
fn write_line(arguments: &[String]) -> ExitCode {
    let [path] = arguments else { return ExitCode::from(2) };
    match std::fs::write(path, "a line\n") {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot write {path}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// `step DIRECTORY`: writes numbers to the files `a` and `z`, each to `a` first, until terminated.
fn write_sequence(arguments: &[String]) -> ExitCode {
    let [directory] = arguments else { return ExitCode::from(2) };
    let files = ["a", "z"].map(|name| std::fs::File::create(format!("{directory}/{name}")));
    let [Ok(first), Ok(last)] = files else { return ExitCode::FAILURE };
    for number in 0_u64.. {
        let number = format!("{number:020}");
        if [&first, &last].iter().any(|file| file.write_all_at(number.as_bytes(), 0).is_err()) {
            return ExitCode::FAILURE;
        }
        thread::sleep(Duration::from_micros(100));
    }

    ExitCode::SUCCESS
}

/// `fetch HOST:PORT PATH`: prints the body of the HTTP response.
fn fetch(arguments: &[String]) -> ExitCode {
    let [host, path] = arguments else { return ExitCode::from(2) };
    let response = TcpStream::connect(host).and_then(|mut stream| {
        write!(stream, "GET {path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n")?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).map(|_| response)
    });

    match response {
        Ok(response) => {
            let end = response.windows(4).position(|window| window == b"\r\n\r\n").map_or(0, |offset| offset + 4);
            sys::print(&response[end..]);
            ExitCode::SUCCESS
        }
        Err(error) => {
            sys::print(format!("{host}: {error}\n").as_bytes());
            ExitCode::FAILURE
        }
    }
}

/// `talk HOST:PORT`: prints the peer, then the response body for each path on standard input, all over one connection.
fn fetch_repeatedly(arguments: &[String]) -> ExitCode {
    let [host] = arguments else { return ExitCode::from(2) };
    let result = TcpStream::connect(host).and_then(|stream| {
        sys::print(format!("{}\n", stream.peer_addr()?).as_bytes());
        let mut responses = BufReader::new(&stream);
        for path in io::stdin().lines() {
            write!(&stream, "GET {} HTTP/1.1\r\nhost: {host}\r\n\r\n", path?)?;
            let mut line = String::new();
            let mut length = 0;
            while line != "\r\n" {
                line.clear();
                if responses.read_line(&mut line)? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
                if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                    length = value.trim().parse().map_err(io::Error::other)?;
                }
            }

            let mut body = vec![0; length];
            responses.read_exact(&mut body)?;
            sys::print(&body);
        }

        Ok(())
    });

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            sys::print(format!("{host}: {error}\n").as_bytes());
            ExitCode::FAILURE
        }
    }
}

/// Streams standard input to standard output.
fn cat() {
    let mut block = [0; 4096];
    while let Ok(count @ 1..) = io::stdin().lock().read(&mut block) {
        sys::print(&block[..count]);
    }
}

/// Prints the size (`80x24`), prints it again after a resize, and exits. Prints `no terminal` if there is none.
fn watch_terminal_size() {
    if !io::stdin().is_terminal() {
        return sys::print(b"no terminal\n");
    }

    let deadline = Instant::now() + RESIZE_WAIT_MAX;
    // Docker 20.10 can set the size only after the start.
    while sys::terminal_size().is_none_or(|size| size == (0, 0)) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(5));
    }

    let first = sys::terminal_size();
    print_size(first);
    while Instant::now() < deadline {
        let current = sys::terminal_size();
        if current != first {
            return print_size(current);
        }
        thread::sleep(Duration::from_millis(5));
    }
}

fn print_size(size: Option<(u16, u16)>) {
    let (columns, rows) = size.unwrap_or_default();
    sys::print(format!("{columns}x{rows}\n").as_bytes());
}
