//! Clusters of real `hearthd` processes for tests and measurements.
//!
//! [`Cluster::start`] builds the server once, starts N processes of it on free ports with their
//! data in a temporary directory, and waits until all are ready. A test then kills, pauses,
//! terminates and restarts them by index, and talks to each through [`http::Client`], which neither
//! retries nor fails over: a test must know which node answered what.
//!
//! What holds for every process started here:
//! - it is killed and reaped when its [`Cluster`] is dropped;
//! - it never outlives the test process, however that one ends (parent-death signal);
//! - the data and the logs stay on disk when the test panics, and their path is printed.
//!
//! Known shortcomings: the disk, memory and clock faults need Linux; see [`sys`].

pub mod address;
pub mod binary;
pub mod checkpoints;
pub mod churn;
pub mod cli;
pub mod cluster;
pub mod collector;
pub mod contention;
pub mod credentials;
pub mod etcd;
pub mod events;
pub mod fault_injection;
pub mod http;
pub mod load;
pub mod machine;
pub mod membership;
pub mod misbehaving;
pub mod network;
pub mod peer;
pub mod peer_fuzz;
pub mod power_loss;
pub mod process;
pub mod program;
pub mod seed;
pub mod storm;
pub mod streams;
pub mod sys;
pub mod volume;
pub mod wait;
mod wall_clock;
pub mod workload;

pub use cluster::{Cluster, node::Node, options::Options};
