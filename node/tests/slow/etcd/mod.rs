//! The etcd v3 API, through Hearth's own gRPC client and the JSON gateway.

mod load;
mod server;
mod services;
mod users;
mod watch;
