//! Socket types for peer connections: tokio's TCP types, or their simulated replacements in tests.

#[cfg(not(all(test, feature = "simulation")))]
pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
#[cfg(not(all(test, feature = "simulation")))]
pub use tokio::net::{TcpListener, TcpStream};

#[cfg(all(test, feature = "simulation"))]
pub use crate::simulation::net::{OwnedReadHalf, OwnedWriteHalf, TcpListener, TcpStream};
