#![doc = include_str!("../zookeeper.md")]
#![forbid(unsafe_code)]

// Where what lives:
// - `options`, `host`, `acl`, `sasl`, `tls`: which ensemble, and how its locks are used
// - `names`, `path`: how names become paths
// - `layout`, `sequence`, `contest`: what nodes are called, in which order they stand, whose turn it is; no I/O
// - `session_manager`, `connect`, `tasks`: the one session of a `Locks`, opened when it is needed; where the driver's tasks run
// - `session`, `session_deadline`, `keepalive`, `session_limits`: one session: how long it surely lasts, its heartbeat, the places that it keeps
// - `attempt_node`: one node of ours: made, found again, given back
// - `waiting`, `grant`: until it is our turn; what is handed out then
// - `reads`, `tcp`: many nodes at once; hosts with several addresses
// - `renewal`, `observe`: whether our nodes are still there
// - `parents`: the nodes above ours
// - `inspect`, `doctor`: who holds what; is it set up safely
// - `failure`: errors
mod acl;
mod attempt_node;
mod backend;
mod connect;
mod contest;
mod doctor;
mod failure;
mod four_letter;
mod grant;
mod host;
mod inspect;
mod keepalive;
mod layout;
mod names;
mod observe;
mod options;
mod parents;
mod path;
mod reads;
mod records;
mod renewal;
mod sasl;
mod sequence;
mod session;
mod session_deadline;
mod session_limits;
mod session_manager;
mod tasks;
mod tcp;
mod tls;
mod url;
mod waiting;

pub use acl::AccessControl;
pub use backend::ZooKeeperBackend;
pub use layout::Layout;
pub use options::ZooKeeper;
pub use url::URL_FORMAT;
/// The driver. Its major version is this crate's.
pub use zookeeper_client;
