//! Socket types for peer connections: tokio's TCP types, or their simulated replacements in tests.

#[cfg(not(test))]
pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
#[cfg(not(test))]
pub use tokio::net::{TcpListener, TcpStream};

#[cfg(test)]
pub use crate::simulation::net::{OwnedReadHalf, OwnedWriteHalf, TcpListener, TcpStream};
