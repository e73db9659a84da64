#![doc = include_str!("../zookeeper.md")]
#![forbid(unsafe_code)]

// Modules:
// - `options`, `host`, `acl`, `sasl`: configuration
// - `names`, `path`, `zk_lock`: from names to paths
// - `layout`, `sequence`, `queue`, `node_state`: names, order and state of nodes; no I/O
// - `session_manager`, `connect`, `tcp`, `tls`, `tunnel`, `tasks`: opening the session
// - `session`, `session_deadline`, `session_limits`, `keepalive`, `watch_budget`: keeping the session alive
// - `attempt_node`, `parents`, `reads`: creating, deleting and reading nodes
// - `waiting`, `queue_entry`, `grant`: acquiring
// - `renewal`, `observe`: detecting a loss
// - `records`: elections and jobs
// - `inspect`, `doctor`, `four_letter`: administration
mod acl;
mod attempt_node;
mod backend;
mod connect;
mod doctor;
mod dry_run;
mod failure;
mod four_letter;
mod grant;
mod host;
mod inspect;
mod keepalive;
mod layout;
mod names;
mod node_state;
mod observe;
mod options;
mod parents;
mod path;
mod prune;
mod queue;
mod queue_entry;
mod reads;
mod reconnection;
mod records;
mod renewal;
mod sasl;
mod sequence;
mod session;
mod session_deadline;
mod session_limits;
mod session_manager;
mod sync;
mod tasks;
mod tcp;
mod tls;
mod tunnel;
mod url;
mod waiting;
mod watch_budget;
mod zk_lock;

pub use acl::AccessControl;
pub use backend::ZooKeeperBackend;
pub use layout::Layout;
pub use options::ZooKeeper;
pub use url::URL_FORMAT;
/// The underlying ZooKeeper driver. Upgrading it to a new major version is a breaking change for this crate.
pub use zookeeper_client;
