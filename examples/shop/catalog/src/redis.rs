//! A minimal Redis client (RESP2). A command is an array of strings, and a reply has one of five types.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::thread;
use std::time::Duration;

const IO_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a lost subscription is re-established.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// The maximum length of a string in a reply. The shop's strings are much shorter.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// The maximum length of a list in a reply, enough for the shop's LRANGE and HMGET commands.
const LIST_LENGTH_MAX: usize = 100;

pub struct Database {
    pub address: String,
    pub password: String,
}

pub enum Value {
    Nil,
    Number(i64),
    Text(String),
    List(Vec<Value>),
}

impl Value {
    /// The elements of a list as strings. An element that is not a string becomes an empty one.
    pub fn into_strings(self) -> Vec<String> {
        let Value::List(values) = self else { return Vec::new() };
        let text = |value| if let Value::Text(text) = value { text } else { String::new() };
        values.into_iter().map(text).collect()
    }
}

impl Database {
    /// Runs one command. Each command opens a new connection, which is the simplest way to survive database restarts.
    pub fn execute(&self, command: &[&str]) -> io::Result<Value> {
        let mut stream = self.connect()?;
        send(&mut stream, command)
    }

    /// Calls `on_message` for each message on a channel, and reconnects after errors.
    pub fn subscribe(&self, channel: &str, on_message: impl Fn(&str)) -> ! {
        loop {
            if let Err(error) = self.subscribe_once(channel, &on_message) {
                eprintln!("the feed of orders is interrupted: {error}");
            }
            thread::sleep(RECONNECT_DELAY);
        }
    }

    fn subscribe_once(&self, channel: &str, on_message: &impl Fn(&str)) -> io::Result<()> {
        let mut stream = self.connect()?;
        send(&mut stream, &["SUBSCRIBE", channel])?;
        // There may be no order for a long time.
        stream.get_ref().set_read_timeout(None)?;
        loop {
            if let Some(message) = read_value(&mut stream)?.into_strings().get(2) {
                on_message(message);
            }
        }
    }

    fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        // Resolved for each connection, because a new database replica has a new address.
        let address = self.address.to_socket_addrs()?.next().ok_or(io::ErrorKind::NotFound)?;
        let stream = TcpStream::connect_timeout(&address, IO_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let mut stream = BufReader::new(stream);
        send(&mut stream, &["AUTH", &self.password])?;
        Ok(stream)
    }
}

fn send(stream: &mut BufReader<TcpStream>, command: &[&str]) -> io::Result<Value> {
    let mut bytes = format!("*{}\r\n", command.len());
    for word in command {
        bytes.push_str(&format!("${}\r\n{word}\r\n", word.len()));
    }
    stream.get_mut().write_all(bytes.as_bytes())?;
    read_value(stream)
}

fn read_value(stream: &mut BufReader<TcpStream>) -> io::Result<Value> {
    let mut line = String::new();
    stream.take(TEXT_BYTES_MAX as u64).read_line(&mut line)?;
    let line = line.trim_end();
    let invalid_data = |message: &str| io::Error::new(io::ErrorKind::InvalidData, message.to_owned());
    let (kind, rest) = line.split_at_checked(1).ok_or(io::ErrorKind::UnexpectedEof)?;
    let number = || rest.parse::<i64>().map_err(|_| invalid_data(line));
    match kind {
        "+" => Ok(Value::Text(rest.to_owned())),
        "-" => Err(invalid_data(rest)),
        ":" => Ok(Value::Number(number()?)),
        "$" | "*" if rest == "-1" => Ok(Value::Nil),
        "$" => {
            let length = usize::try_from(number()?).ok().filter(|length| *length <= TEXT_BYTES_MAX);
            let mut bytes = vec![0; length.ok_or_else(|| invalid_data("too long a text"))? + 2];
            stream.read_exact(&mut bytes)?;
            bytes.truncate(bytes.len() - 2);
            Ok(Value::Text(String::from_utf8(bytes).map_err(|_| invalid_data("not UTF-8"))?))
        }
        "*" => {
            let length = usize::try_from(number()?).ok().filter(|length| *length <= LIST_LENGTH_MAX);
            (0..length.ok_or_else(|| invalid_data("too long a list"))?).map(|_| read_value(stream)).collect::<io::Result<_>>().map(Value::List)
        }
        _ => Err(invalid_data(line)),
    }
}
