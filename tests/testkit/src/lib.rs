//! Runs clusters of real `hearthd` processes for tests and benchmarks.
//!
//! [`Cluster::start`] starts N processes of the [`binary`] on free ports with their data in a
//! temporary directory, and waits until all are ready. A test can then kill, pause, terminate and
//! restart nodes by index. It sends requests through [`http::Client`], which neither retries nor
//! fails over, so the test knows which node sent each response.
//!
//! Every process started by this crate has these guarantees:
//! - It is killed and reaped when its [`Cluster`] is dropped.
//! - It never outlives the test process, however the test exits (parent-death signal).
//! - If the test panics, its data and logs stay on disk and their path is printed.
//!
//! Known limitations: disk, memory and clock faults require Linux. See [`sys`].

pub mod address;
pub mod binary;
pub mod cli;
pub mod cluster;
pub mod collector;
pub mod contention;
pub mod credentials;
pub mod data_files;
pub mod etcd;
pub mod etcd_requests;
pub mod events;
pub mod fault_injection;
#[cfg(target_os = "linux")]
pub mod fault_sweep;
pub mod golden;
pub mod http;
pub mod ledger;
pub mod load;
pub mod machine;
pub mod membership;
pub mod misbehaving;
pub mod nemesis;
pub mod network;
pub mod overwrites;
pub mod peer;
pub mod peer_fuzz;
pub mod power_loss;
pub mod process;
pub mod program;
pub mod seed;
pub mod sys;
pub mod volume;
pub mod wait;
pub mod wall_clock;
pub mod workload;

pub use cluster::Cluster;
pub use cluster::node::Node;
pub use cluster::options::Options;
