//! A minimal Redis client for administration: one command at a time, in RESP2.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// The time limit for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A server reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// A status or a string. Invalid UTF-8 is replaced.
    Text(String),
    /// A number.
    Integer(i64),
    /// Null.
    Nil,
    /// An array of replies.
    Array(Vec<Reply>),
}

impl Reply {
    /// Returns the text of a string or status reply.
    pub fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// Returns the number, even if it was sent as text.
    pub fn integer(&self) -> Option<i64> {
        match self {
            Self::Integer(number) => Some(*number),
            Self::Text(text) => text.parse().ok(),
            _ => None,
        }
    }

    /// Returns the elements of an array, or an empty slice for any other reply.
    pub fn items(&self) -> &[Reply] {
        if let Self::Array(items) = self { items } else { &[] }
    }

    /// Returns the value of this key in a flat list of keys and values.
    pub fn field(&self, key: &str) -> Option<&Reply> {
        self.items().as_chunks().0.iter().find(|[name, _]| name.text() == Some(key)).map(|[_, value]| value)
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Integer(number) => number.fmt(f),
            Self::Nil => f.write_str("nil"),
            Self::Array(items) => f.debug_list().entries(items.iter().map(ToString::to_string)).finish(),
        }
    }
}

trait Stream: Read + Write + Send {}
impl Stream for TcpStream {}
impl Stream for UnixStream {}

/// A connection. An error reply (`-`) becomes an `Err` of kind `Other` with its message.
pub struct Client {
    stream: BufReader<Box<dyn Stream>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to a port on 127.0.0.1.
    ///
    /// # Errors
    ///
    /// Fails if nothing accepts the connection.
    pub fn connect(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), REPLY_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self { stream: BufReader::new(Box::new(stream)) })
    }

    /// Connects to a Unix socket.
    ///
    /// # Errors
    ///
    /// Fails if nothing accepts the connection.
    pub fn connect_unix(path: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(path)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self { stream: BufReader::new(Box::new(stream)) })
    }

    /// Sends a command, and waits for its reply for at most 10 seconds.
    ///
    /// # Errors
    ///
    /// Fails if the connection fails, or the server rejects the command. The error contains the server's message.
    pub fn call(&mut self, command: &[&str]) -> io::Result<Reply> {
        let mut request = format!("*{}\r\n", command.len()).into_bytes();
        for word in command {
            request.extend(format!("${}\r\n{word}\r\n", word.len()).into_bytes());
        }
        self.stream.get_mut().write_all(&request)?;
        self.read_reply()?.map_err(io::Error::other)
    }

    /// Reads one reply. The inner `Err` is an error reply from the server.
    fn read_reply(&mut self) -> io::Result<Result<Reply, String>> {
        let line = self.read_line()?;
        let (kind, rest) = line.split_at_checked(1).ok_or_else(|| invalid_reply(&line))?;
        let number = || rest.parse::<i64>().map_err(|_| invalid_reply(&line));
        Ok(Ok(match kind {
            "+" => Reply::Text(rest.to_owned()),
            "-" => return Ok(Err(rest.to_owned())),
            ":" => Reply::Integer(number()?),
            "$" => match usize::try_from(number()?) {
                Ok(length) => Reply::Text(self.read_bulk_string(length)?),
                Err(_) => Reply::Nil,
            },
            "*" => match usize::try_from(number()?) {
                Ok(length) => {
                    // Read all elements before reporting an error among them, or the remaining ones would be mistaken
                    // for the next reply.
                    let items = (0..length).map(|_| self.read_reply()).collect::<io::Result<Vec<_>>>()?;
                    match items.into_iter().collect() {
                        Ok(items) => Reply::Array(items),
                        Err(refusal) => return Ok(Err(refusal)),
                    }
                }
                Err(_) => Reply::Nil,
            },
            _ => return Err(invalid_reply(&line)),
        }))
    }

    fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        match line.strip_suffix("\r\n") {
            Some(line) => Ok(line.to_owned()),
            None => Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection")),
        }
    }

    fn read_bulk_string(&mut self, length: usize) -> io::Result<String> {
        let mut bytes = vec![0; length + 2];
        self.stream.read_exact(&mut bytes)?;
        bytes.truncate(length);
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

fn invalid_reply(line: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{line:?} is not a valid reply"))
}
