//! A TCP proxy that adds a round-trip time, as the network between two machines would.
//!
//! It uses threads, because tokio's timers have a resolution of a millisecond.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use versus_postgres::BoxError;

/// Maximum number of reads that wait for their time, in each direction.
const QUEUED_CHUNKS_MAX: usize = 1024;

fn main() -> Result<(), BoxError> {
    let args = Vec::from_iter(std::env::args());
    let [_, address, target, round_trip_ms] = args.as_slice() else {
        return Err("usage: delay ADDRESS TARGET ROUND_TRIP_MS".into());
    };
    let delay = Duration::try_from_secs_f64(round_trip_ms.parse::<f64>()? / 2000.0)?;
    for near in TcpListener::bind(address)?.incoming() {
        let near = near?;
        // The target may not be listening yet. Its client then connects again.
        if let Ok(far) = TcpStream::connect(target) {
            forward(near.try_clone()?, far.try_clone()?, delay)?;
            forward(far, near, delay)?;
        }
    }
    Ok(())
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::sync_channel(QUEUED_CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(bytes @ 1..) = from.read(&mut buffer)
            && sender.send((Instant::now() + delay, buffer[..bytes].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)?;
        }
        to.shutdown(Shutdown::Write)
    });
    Ok(())
}
