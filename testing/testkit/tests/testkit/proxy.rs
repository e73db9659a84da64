//! Tests that the proxy drops, delays and cuts only what it should.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use pilotman_testkit::net::free_address;
use pilotman_testkit::proxy::{Cut, Flow, Proxy, RoundTrips, Traffic};
use pilotman_testkit::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait when asserting that a client receives nothing.
const SILENCE: Duration = Duration::from_millis(150);

/// An echo server that records each line and returns it in upper case.
struct Server {
    port: u16,
    lines: Arc<Mutex<Vec<String>>>,
    closed_connections: Arc<AtomicUsize>,
}

impl Server {
    fn start() -> Self {
        let listener = TcpListener::bind(free_address()).unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = Self { port, lines: Arc::default(), closed_connections: Arc::default() };
        let (lines, closed_connections) = (server.lines.clone(), server.closed_connections.clone());
        thread::spawn(move || {
            for stream in listener.incoming() {
                let (stream, lines, closed_connections) = (stream.unwrap(), lines.clone(), closed_connections.clone());
                thread::spawn(move || {
                    serve(stream, &lines);
                    closed_connections.fetch_add(1, Ordering::SeqCst);
                });
            }
        });
        server
    }

    fn lines(&self) -> Vec<String> {
        self.lines.lock().unwrap().clone()
    }
}

fn serve(mut stream: TcpStream, lines: &Mutex<Vec<String>>) {
    let mut line = Vec::new();
    let mut byte = [0];
    while matches!(stream.read(&mut byte), Ok(1)) {
        line.push(byte[0]);
        if byte[0] == b'\n' {
            let text = String::from_utf8(std::mem::take(&mut line)).unwrap();
            lines.lock().unwrap().push(text.trim().to_owned());
            if stream.write_all(text.to_uppercase().as_bytes()).is_err() {
                return;
            }
        }
    }
}

struct Client(TcpStream);

impl Client {
    fn connect(proxy: &Proxy) -> Self {
        Self(TcpStream::connect((Ipv4Addr::LOCALHOST, proxy.port())).unwrap())
    }

    fn send(&mut self, text: &str) {
        self.0.write_all(text.as_bytes()).unwrap();
    }

    fn receive(&mut self, length: usize, within: Duration) -> io::Result<String> {
        self.0.set_read_timeout(Some(within)).unwrap();
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes)?;
        Ok(String::from_utf8(bytes).unwrap())
    }

    /// Sends a line, and asserts that the server's reply arrives.
    #[track_caller]
    fn request(&mut self, line: &str) {
        self.send(&format!("{line}\n"));
        assert_eq!(self.receive(line.len() + 1, TIMEOUT).unwrap(), format!("{}\n", line.to_uppercase()));
    }

    #[track_caller]
    fn assert_silent(&mut self) {
        let error = self.receive(1, SILENCE).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{error}");
    }

    /// Returns how the connection ended.
    fn wait_for_close(&mut self) -> ErrorKind {
        self.receive(1, TIMEOUT).unwrap_err().kind()
    }
}

fn server_and_proxy() -> (Server, Proxy) {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port).unwrap();
    (server, proxy)
}

#[test]
fn traffic_is_forwarded_and_counted() {
    let (server, proxy) = server_and_proxy();
    let mut clients = [Client::connect(&proxy), Client::connect(&proxy)];
    for client in &mut clients {
        client.request("hello");
    }
    assert_eq!((proxy.connections(), proxy.open_connections()), (2, 2));
    assert_eq!((proxy.request_bytes(), proxy.reply_bytes()), (12, 12));
    assert_eq!(server.lines(), ["hello", "hello"]);
    drop(clients);
    eventually("the server sees both connections close", || server.closed_connections.load(Ordering::SeqCst) == 2);
    eventually("nothing is open", || proxy.open_connections() == 0);
    assert_eq!(proxy.connections(), 2);
}

#[test]
fn only_requests_that_follow_a_reply_add_a_round_trip() {
    let [(_first_server, first), (_second_server, second)] = [(); 2].map(|()| server_and_proxy());
    let counter = RoundTrips::new(Duration::from_millis(1500));
    first.count_round_trips(&counter);
    second.count_round_trips(&counter);
    let mut clients = [&first, &first, &second].map(Client::connect);
    for line in ["a\n", "b\n"] {
        for client in clients.iter_mut() {
            client.send(line);
        }
        // Without the counter, the replies would arrive before the next requests.
        thread::sleep(Duration::from_millis(10));
    }
    for client in clients.iter_mut() {
        assert_eq!(client.receive(4, TIMEOUT).unwrap(), "A\nB\n");
    }
    assert_eq!(counter.count(), 1);
    clients[0].request("c");
    clients[2].request("d");
    assert_eq!(counter.count(), 3);
    clients[1].send("goodbye\n");
    drop(clients);
    eventually("nothing is open", || first.open_connections() == 0);
    assert_eq!(counter.count(), 3);
}

#[test]
fn large_transfers_pass_in_both_directions() {
    let (_server, proxy) = server_and_proxy();
    let mut client = Client::connect(&proxy);
    let line = format!("{}\n", "x".repeat(999));
    let mut sender = Client(client.0.try_clone().unwrap());
    let text = line.repeat(1000);
    let sending = thread::spawn(move || sender.send(&text));
    let answer = client.receive(1_000_000, TIMEOUT).unwrap();
    sending.join().unwrap();
    assert!(answer == line.to_uppercase().repeat(1000));
}

#[test]
fn dropped_replies_never_reach_the_client() {
    let (server, proxy) = server_and_proxy();
    let mut client = Client::connect(&proxy);
    client.request("one");
    proxy.replies(Flow::Drop);
    client.send("two\n");
    eventually("the server got it", || server.lines().len() == 2);
    client.assert_silent();
    proxy.pass().unwrap();
    client.request("three");
}

#[test]
fn dropped_requests_never_reach_the_server() {
    let (server, proxy) = server_and_proxy();
    let mut client = Client::connect(&proxy);
    client.request("one");
    proxy.requests(Flow::Drop);
    client.send("two\n");
    client.assert_silent();
    proxy.requests(Flow::Pass);
    client.request("three");
    assert_eq!(server.lines(), ["one", "three"]);
}

#[test]
fn held_data_arrives_later() {
    let (server, proxy) = server_and_proxy();
    let mut client = Client::connect(&proxy);
    proxy.requests(Flow::Hold);
    client.send("one\n");
    client.assert_silent();
    assert!(server.lines().is_empty());
    proxy.replies(Flow::Hold);
    proxy.requests(Flow::Pass);
    eventually("the server got it", || server.lines().len() == 1);
    client.assert_silent();
    proxy.pass().unwrap();
    assert_eq!(client.receive(4, TIMEOUT).unwrap(), "ONE\n");
}

#[test]
fn a_delay_does_not_limit_throughput_in_real_time() {
    let (_server, proxy) = server_and_proxy();
    let mut client = Client::connect(&proxy);
    let (request_delay, reply_delay) = (Duration::from_millis(60), Duration::from_millis(90));
    proxy.delay(request_delay, reply_delay);
    let start = Instant::now();
    client.request("one");
    assert!(start.elapsed() >= request_delay + reply_delay, "{:?}", start.elapsed());

    let start = Instant::now();
    for _ in 0..100 {
        client.send("x\n");
        thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(client.receive(200, TIMEOUT).unwrap(), "X\n".repeat(100));
    // If the delays of the 100 requests added up, this would take 15 seconds.
    assert!(start.elapsed() < Duration::from_secs(7), "{:?}", start.elapsed());
}

#[test]
fn cut_closes_only_existing_connections() {
    let (server, proxy) = server_and_proxy();
    for (how, expected) in [(Cut::Close, ErrorKind::UnexpectedEof), (Cut::Reset, ErrorKind::ConnectionReset)] {
        let mut clients = [Client::connect(&proxy), Client::connect(&proxy)];
        for client in &mut clients {
            client.request("hello");
        }
        let before = server.closed_connections.load(Ordering::SeqCst);
        proxy.cut(how);
        assert_eq!(proxy.open_connections(), 0);
        for client in &mut clients {
            let end = client.wait_for_close();
            assert!(end == expected || (cfg!(not(unix)) && how == Cut::Reset), "{how:?}: {end:?}");
        }
        eventually("the server side is closed", || server.closed_connections.load(Ordering::SeqCst) == before + 2);
        Client::connect(&proxy).request("again");
        eventually("no connection is open", || proxy.open_connections() == 0);
    }
}

#[test]
fn cut_closes_held_and_delayed_connections() {
    let (_server, proxy) = server_and_proxy();
    let mut client = Client::connect(&proxy);
    client.request("one");
    proxy.requests(Flow::Hold);
    client.send("two\n");
    proxy.delay(TIMEOUT * 10, TIMEOUT * 10);
    proxy.cut(Cut::Reset);
    assert_eq!(proxy.open_connections(), 0);
}

/// Another test's child process keeps a closed listener open between `fork` and `exec`.
fn wait_until_refused(port: u16) {
    eventually("connections are refused", || {
        TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    });
}

#[test]
fn refuse_affects_only_new_connections() {
    let (_server, proxy) = server_and_proxy();
    let mut client = Client::connect(&proxy);
    client.request("one");
    proxy.refuse();
    wait_until_refused(proxy.port());
    client.request("two");
    proxy.accept_again().unwrap();
    Client::connect(&proxy).request("three");
}

#[test]
fn lose_reply_drops_one_reply_and_its_connection() {
    let (server, proxy) = server_and_proxy();
    let (mut client, mut other) = (Client::connect(&proxy), Client::connect(&proxy));
    // Skip one request that contains "acquire", and lose the reply to the next one.
    proxy.lose_reply("acquire", 1);
    client.request("acquire first");
    client.request("renew");
    // Split the word that the proxy looks for across two writes, as a network might.
    let sent = proxy.request_bytes();
    client.send("acq");
    eventually("the first piece has passed", || proxy.request_bytes() == sent + 3);
    client.send("uire second\n");
    assert!(proxy.wait_lost_replies(1, TIMEOUT));
    assert_eq!(client.wait_for_close(), ErrorKind::UnexpectedEof);
    assert_eq!(server.lines(), ["acquire first", "renew", "acquire second"], "the server must process all requests");
    other.request("acquire third");
    assert_eq!(proxy.lost_replies(), 1, "only one reply may be lost");
}

#[test]
fn clients_are_disconnected_if_the_server_is_down() {
    let closed_address = free_address();
    let proxy = Proxy::start(closed_address).unwrap();
    let end = Client::connect(&proxy).wait_for_close();
    assert!(matches!(end, ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset), "{end:?}");
}

#[test]
fn a_dropped_proxy_closes_its_port_and_connections() {
    let (server, proxy) = server_and_proxy();
    let mut client = Client::connect(&proxy);
    client.request("one");
    proxy.requests(Flow::Hold);
    client.send("two\n");
    let port = proxy.port();
    drop(proxy);
    assert!(matches!(client.wait_for_close(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset));
    eventually("the server side is closed", || server.closed_connections.load(Ordering::SeqCst) == 1);
    wait_until_refused(port);
    assert_eq!(server.lines(), ["one"]);
}

#[test]
fn throttle_is_shared_by_all_connections() {
    let server = Server::start();
    let proxy = Proxy::in_front_of(server.port).unwrap();
    let mut clients = [(); 4].map(|()| Client::connect(&proxy));
    let line = format!("{}\n", "x".repeat(99));
    proxy.throttle(1000);
    let start = Instant::now();
    for client in clients.iter_mut() {
        client.send(&line);
    }
    for client in &mut clients {
        assert_eq!(client.receive(line.len(), TIMEOUT).unwrap(), line.to_uppercase());
    }
    assert!(start.elapsed() >= Duration::from_millis(399), "{:?}", start.elapsed());

    // At this rate, the line would take longer than the request waits.
    proxy.throttle(1);
    proxy.pass().unwrap();
    clients[0].request(line.trim());
}

fn line_length(bytes: &[u8]) -> Option<usize> {
    bytes.iter().position(|byte| *byte == b'\n').map(|end| end + 1)
}

#[test]
fn hook_changes_drops_and_answers_whole_messages() {
    let server = Server::start();
    let proxy = Proxy::rewriting(server.port, line_length, || {
        |traffic, client| match traffic {
            Traffic::Request(line) if line == b"old\n" => *line = b"new\n".to_vec(),
            Traffic::Request(line) if line == b"local\n" => client.send(&std::mem::take(line)),
            Traffic::Reply(line) if line == b"LOST\n" => line.clear(),
            Traffic::Reply(line) if line == b"LAST\n" => client.close(),
            _ => {}
        }
    })
    .unwrap();
    let mut client = Client::connect(&proxy);
    client.send("local\nlost\nol");
    assert_eq!(client.receive(6, TIMEOUT).unwrap(), "local\n");
    client.send("d\nlast\n");
    assert_eq!(client.receive(4, TIMEOUT).unwrap(), "NEW\n");
    assert!(!matches!(client.receive(1, TIMEOUT).unwrap_err().kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut));
    assert_eq!(server.lines(), ["lost", "new", "last"]);
}

#[test]
fn redirect_affects_only_new_connections() {
    let (old, new) = (Server::start(), Server::start());
    let proxy = Proxy::in_front_of(old.port).unwrap();
    let mut existing = Client::connect(&proxy);
    existing.request("a");
    proxy.redirect(new.port);
    existing.request("b");
    Client::connect(&proxy).request("c");
    assert_eq!(old.lines(), ["a", "b"]);
    assert_eq!(new.lines(), ["c"]);
}
