//! etcd: the bare gRPC requests of a lock, and `etcdctl lock`.

use std::net::Ipv4Addr;
use std::process::Command;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use pilotman_testkit::servers::etcd::{EtcdCluster, etcdctl};
use prost::Message;
use prost::encoding::{bytes, int64};
use tokio::net::TcpStream;

use crate::figure::{BARE, Figure, PILOTMAN};
use crate::workload::Workload::Pair;
use crate::workload::{Client, Workload};
use crate::{Options, Result};

const LEASE_SECONDS: i64 = 15;
/// The flag and the length that precede a message.
const PREFIX_LENGTH: usize = 5;

/// A request, which is written field by field. The numbers are those of etcd's `rpc.proto`.
#[derive(Default)]
struct Fields(Vec<u8>);

impl Fields {
    fn number(mut self, field: u32, value: i64) -> Self {
        int64::encode(field, &value, &mut self.0);
        self
    }

    fn bytes(mut self, field: u32, value: impl Into<Vec<u8>>) -> Self {
        bytes::encode(field, &value.into(), &mut self.0);
        self
    }
}

#[derive(Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}

#[derive(Message)]
struct RangeResponse {
    #[prost(int64, tag = "4")]
    count: i64,
}

struct Bare {
    sender: SendRequest<Full<Bytes>>,
    port: u16,
    lease: i64,
}

impl Bare {
    async fn connect(port: u16) -> Result<Self> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        // If the connection fails, so does the next call.
        tokio::spawn(connection);
        Ok(Self { sender, port, lease: 0 })
    }

    async fn call<R: Message + Default>(&mut self, method: &str, Fields(message): Fields) -> Result<R> {
        let body = [&[0][..], &u32::try_from(message.len())?.to_be_bytes(), &message].concat();
        let request = hyper::Request::post(format!("http://127.0.0.1:{}/etcdserverpb.{method}", self.port))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(Full::from(body))?;
        let (head, body) = self.sender.send_request(request).await?.into_parts();
        let body = body.collect().await?;
        let status = body.trailers().unwrap_or(&head.headers);
        if status.get("grpc-status").is_none_or(|code| code != "0") {
            return Err(format!("{method} failed: {status:?}").into());
        }
        Ok(R::decode(body.to_bytes().get(PREFIX_LENGTH..).ok_or("the response has no message")?)?)
    }
}

impl Client for Bare {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.lease += 1;
        let (lease, new) = (self.lease, Fields::default);
        let key = format!("bare/{lease:x}");
        self.call::<()>("Lease/LeaseGrant", new().number(1, LEASE_SECONDS).number(2, lease)).await?;

        // If the key has no create revision, write it, and read the lock's queue.
        let is_absent = new().number(2, 1).bytes(3, &*key).number(5, 0);
        let put = new().bytes(2, new().bytes(1, &*key).number(3, lease).0);
        let queue = new().bytes(1, new().bytes(1, "bare/").bytes(2, "bare0").0);
        let transaction = new().bytes(1, is_absent.0).bytes(2, put.0).bytes(2, queue.0);
        if !self.call::<TxnResponse>("KV/Txn", transaction).await?.succeeded {
            return Err("the bare key is already in use".into());
        }
        work.await;
        if self.call::<RangeResponse>("KV/Range", new().bytes(1, key)).await?.count != 1 {
            return Err("the bare key is gone".into());
        }
        self.call("Lease/LeaseRevoke", new().number(1, lease)).await
    }
}

pub(crate) async fn compare(options: Options, workload: Workload) -> Result<Vec<Figure>> {
    let cluster = EtcdCluster::start(1, &[])?;
    let mut comparison = workload.compare(&cluster.url()).await?;
    if matches!(workload, Pair) {
        workload.add(&mut comparison, BARE, vec![Bare::connect(cluster.ports()[0]).await?]);
    }
    comparison.run(options).await
}

/// Compares `pilotman run x -- true` with `etcdctl lock x true`. Cargo builds `pilotman` beside this program.
pub(crate) async fn command(options: Options) -> Result<Vec<Figure>> {
    let cluster = EtcdCluster::start(1, &[])?;
    let mut ours = Command::new(std::env::current_exe()?.with_file_name("pilotman"));
    ours.args(["run", "--backend", &cluster.url(), "x", "--", "true"]);
    let mut theirs = etcdctl(&cluster.ports())?;
    theirs.args(["lock", "x", "true"]);
    let mut comparison = Pair.comparison();
    Pair.add(&mut comparison, PILOTMAN, vec![ours]);
    Pair.add(&mut comparison, "etcdctl", vec![theirs]);
    comparison.run(options).await
}
