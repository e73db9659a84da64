//! Tests a proxy that moves an open connection to another server process, as during the patching of a managed server.

use pilotman_testkit::net;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};

use crate::common::{Server, TIMEOUT, client, locks, options_for_port, unique, within};

/// Relays the one connection that `work` opens. Returns the result, and the streams to the client and to the server.
async fn relay<T>(listener: &TcpListener, port: u16, work: impl Future<Output = T>) -> (T, TcpStream, TcpStream) {
    let mut to_server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let mut to_client = None;
    let forward = async {
        let (stream, _) = listener.accept().await.unwrap();
        copy_bidirectional(to_client.insert(stream), &mut to_server).await
    };
    let output = tokio::select! {
        output = work => output,
        ended = forward => panic!("the connection has ended: {ended:?}"),
    };
    (output, to_client.unwrap(), to_server)
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_learns_that_its_connection_has_a_new_server_process() {
    let server = Server::get();
    let port = net::free_ports(1).unwrap()[0];
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    let (_, _, mut new_process) = relay(&listener, server.port(), client(port)).await;
    let name = unique("moved");
    let mutex = locks(options_for_port(port)).mutex(&name);
    let (guard, mut to_holder, old_process) = relay(&listener, server.port(), mutex.acquire()).await;
    let guard = guard.unwrap();

    drop(old_process);
    tokio::spawn(async move { copy_bidirectional(&mut to_holder, &mut new_process).await });
    let _next_holder = locks(options_for_port(server.port())).mutex(&name).acquire_timeout(TIMEOUT).await.unwrap();
    within("the first holder learns of its loss", TIMEOUT, guard.lost()).await;
}
