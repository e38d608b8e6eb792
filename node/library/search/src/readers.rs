//! The connections that run the searches of one file.

use std::num::NonZero;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::{Connection, InterruptHandle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SetOnce};
use tokio::task::spawn_blocking;

use crate::file::open_reader;

/// Each connection has a cache of 2 MB, and two file descriptors.
const CONNECTIONS_MAX: usize = 8;

pub(crate) struct Readers {
    idle: Mutex<Vec<Connection>>,
    permits: Arc<Semaphore>,
    /// Set by the first reader that finds the file damaged.
    pub(crate) damage: SetOnce<String>,
}

/// A connection, which returns to its pool when this is dropped.
pub(crate) struct Reader {
    connection: Option<Connection>,
    pool: Arc<Readers>,
    _permit: OwnedSemaphorePermit,
}

/// Interrupts a statement when dropped, unless the handle has been taken.
struct Interrupter(Arc<Mutex<Option<InterruptHandle>>>);

impl Readers {
    /// Opens a connection for each core, and at least two. Blocks on disk I/O.
    pub(crate) fn open(directory: &Path) -> rusqlite::Result<Arc<Self>> {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let count = cores.clamp(2, CONNECTIONS_MAX);
        let idle = (0..count).map(|_| open_reader(directory)).collect::<Result<_, _>>()?;
        let permits = Arc::new(Semaphore::new(count));
        Ok(Arc::new(Self { idle: Mutex::new(idle), permits, damage: SetOnce::new() }))
    }

    /// Waits for an idle connection.
    pub(crate) async fn acquire(self: &Arc<Self>) -> anyhow::Result<Reader> {
        let permit = Arc::clone(&self.permits).acquire_owned().await?;
        Ok(Reader { connection: self.idle.lock().pop(), pool: Arc::clone(self), _permit: permit })
    }

    /// Makes the indexer rebuild the file.
    pub(crate) fn report_damage(&self, reason: String) {
        // An error means that another reader was first.
        drop(self.damage.set(reason));
    }
}

impl Reader {
    /// Runs `work` on a blocking thread. Dropping the future interrupts its statement.
    pub(crate) async fn run<T: Send + 'static>(
        mut self,
        work: impl FnOnce(&mut Connection) -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let handle = self.connection.as_ref().map(Connection::get_interrupt_handle);
        let interrupter = Interrupter(Arc::new(Mutex::new(handle)));
        let handle = Arc::clone(&interrupter.0);
        let task = spawn_blocking(move || {
            let is_wanted = handle.lock().is_some();
            let result = self.connection.as_mut().filter(|_| is_wanted).map(work);
            // The next user of the connection must not be interrupted.
            handle.lock().take();
            // An interrupt can also stop the rollback.
            if let Some(connection) = self.connection.as_ref().filter(|it| !it.is_autocommit())
                && let Err(error) = connection.execute_batch("ROLLBACK")
            {
                self.pool.report_damage(error.to_string());
            }
            drop(self);
            result
        });
        task.await?.ok_or_else(|| anyhow::anyhow!("the pool has lost a connection"))
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.pool.idle.lock().extend(self.connection.take());
    }
}

impl Drop for Interrupter {
    fn drop(&mut self) {
        self.0.lock().take().inspect(|handle| handle.interrupt());
    }
}

#[tokio::test]
async fn a_connection_returns_without_its_transaction() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("index.sqlite"), "").unwrap();
    let readers = Readers::open(directory.path()).unwrap();
    for _ in 0..2 {
        let begin = readers.acquire().await.unwrap().run(|it| it.execute_batch("BEGIN"));
        begin.await.unwrap().unwrap();
    }
}
