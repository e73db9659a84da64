//! An HTTP gateway in front of a real server, which delays or refuses the requests that a test selects.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use pilotman_testkit::servers::kubernetes::{ADMIN_TOKEN, Cluster};
use pilotman_testkit::servers::{minio, shared_or_skip};
use pilotman_testkit::unique;

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    Delay(Duration),
    /// Answers with this status and this `Retry-After`, instead of the server.
    Refuse(u16, u64),
    /// Replaces the server's answer with this status.
    Replace(u16),
    /// Adds these lines to the head of a successful answer.
    AddHeaders(&'static str),
    /// Closes the connection instead of the server's answer.
    Close,
}

#[derive(Clone)]
pub(super) enum Server {
    /// With a namespace.
    Kubernetes(Cluster, String),
    /// With a port and a prefix.
    Minio(u16, String),
}

pub(super) struct Gateway {
    pub(super) url: String,
    /// The first line and the arrival of each request.
    pub(super) requests: Arc<Mutex<Vec<(String, Instant)>>>,
}

impl Server {
    pub(super) fn kubernetes() -> Option<Self> {
        super::cluster().map(|(cluster, namespace)| Self::Kubernetes(cluster, namespace))
    }

    pub(super) fn minio() -> Option<Self> {
        Some(Self::Minio(minio::port_of(shared_or_skip("minio")?.url()).unwrap(), unique()))
    }

    pub(super) fn url(&self) -> String {
        match self {
            Self::Kubernetes(cluster, namespace) => cluster.url(namespace),
            Self::Minio(port, prefix) => minio::url(*port, prefix),
        }
    }

    /// Starts a gateway. `select` gets the index and the head of each request.
    pub(super) fn gateway(&self, select: impl Fn(usize, &str) -> Option<Fault> + Copy + Send + 'static) -> Gateway {
        let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
        let gateway = Gateway { url: self.url_at(listener.local_addr().unwrap().port()), requests: Arc::default() };
        let (server, requests) = (self.clone(), gateway.requests.clone());
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (server, requests) = (server.clone(), requests.clone());
                let select = move |head: &str| {
                    let mut requests = requests.lock().unwrap();
                    requests.push((head.lines().next().unwrap().to_owned(), Instant::now()));
                    select(requests.len() - 1, head)
                };
                thread::spawn(move || server.serve(client, select));
            }
        });
        gateway
    }

    fn url_at(&self, port: u16) -> String {
        match self {
            Self::Kubernetes(cluster, namespace) => {
                let path = cluster.write_kubeconfig(port, ADMIN_TOKEN).unwrap();
                std::fs::write(&path, std::fs::read_to_string(&path).unwrap().replace("https:", "http:")).unwrap();
                format!("kubernetes://{namespace}?kubeconfig={}", path.display())
            }
            Self::Minio(_, prefix) => minio::url(port, prefix),
        }
    }

    fn serve(&self, mut client: TcpStream, select: impl Fn(&str) -> Option<Fault>) -> io::Result<()> {
        let (mut reader, mut head, mut body) = (BufReader::new(&client), String::new(), String::new());
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        reader.take(length.unwrap_or(0)).read_to_string(&mut body)?;
        let forward = || self.forward(&head, &body);
        let answer = match select(&head) {
            None => forward()?,
            Some(Fault::Delay(delay)) => {
                thread::sleep(delay);
                forward()?
            }
            Some(Fault::Refuse(status, seconds)) => response(status, &format!("retry-after: {seconds}\r\n"), ""),
            Some(Fault::Replace(status)) => forward().map(|_| response(status, "", ""))?,
            Some(Fault::AddHeaders(lines)) => forward()?.replacen(" 200 OK\r\n", &format!(" 200 OK\r\n{lines}"), 1),
            Some(Fault::Close) => return forward().map(drop),
        };
        client.write_all(answer.as_bytes())
    }

    fn forward(&self, head: &str, body: &str) -> io::Result<String> {
        match self {
            Self::Kubernetes(cluster, _) => {
                let words: Vec<_> = head.splitn(3, ' ').collect();
                cluster.request(words[0], words[1], body).map(|(status, body)| response(status, "", &body))
            }
            Self::Minio(port, _) => {
                let mut server = TcpStream::connect(("127.0.0.1", *port))?;
                server.write_all(format!("{}\r\nconnection: close\r\n\r\n{body}", head.trim_end()).as_bytes())?;
                io::read_to_string(server)
            }
        }
    }
}

fn response(status: u16, headers: &str, body: &str) -> String {
    let (date, length) = (httpdate::fmt_http_date(SystemTime::now()), body.len());
    let headers = format!("{headers}date: {date}\r\nconnection: close\r\ncontent-length: {length}\r\n");
    format!("HTTP/1.1 {status} X\r\n{headers}\r\n{body}")
}
