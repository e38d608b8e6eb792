//! Clients that take the same lock again and again, and a judge of who held it when.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_cli::client::Client;
use hearth_cli::locks::{Held, Wanted};
use hearth_cli::sessions::NewSession;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Longer than it takes to replace a leader, several times.
pub const TTL: Duration = Duration::from_secs(5);
/// How long a lock is held.
const HELD: Duration = Duration::from_millis(5);
/// Before it is tried again when no node could be reached.
const PAUSE: Duration = Duration::from_millis(100);
/// Of so many sessions one dies with its lock, in a way: nobody gives it up.
const DYING: usize = 4;

/// A lock that was held, as its holder saw it.
#[derive(Debug, Clone)]
pub struct Spell {
    /// The fencing token.
    pub token: u64,
    /// When the holder was told that it has the lock.
    pub from: Instant,
    /// When it began to give the lock up, or could no longer be sure of it. Nobody else may have it before.
    pub to: Instant,
}

/// Has `contenders` take `lock` in turn until `done`, and gives what each of them held. `permits` may hold it at once.
///
/// It ends when everybody who waits at that moment had their turn.
///
/// # Errors
/// When a contender panicked.
pub async fn contend(
    client: &Client,
    lock: &str,
    permits: u32,
    contenders: usize,
    done: Arc<AtomicBool>,
) -> Result<Vec<Vec<Spell>>> {
    let mut tasks = JoinSet::new();
    for number in 0..contenders {
        let (client, lock, done) = (client.clone(), lock.to_owned(), Arc::clone(&done));
        tasks.spawn(async move {
            let new = NewSession { ttl: TTL, name: format!("contender {number}") };
            let mut spells: Vec<Spell> = Vec::new();
            while !done.load(Ordering::Relaxed) {
                let Ok(session) = client.keep_session(&new).await else {
                    sleep(PAUSE).await;
                    continue;
                };
                let wanted = Wanted { permits, value: None };
                let had = tokio::select! {
                    had = session.lock(&lock, &wanted, None) => had,
                    _ = session.lost() => continue,
                };
                // No node could be reached for a while: its session ends it.
                let Ok(Some(Held { token, .. })) = had else { continue };
                let from = Instant::now();
                let to = tokio::select! {
                    () = sleep(HELD) => Instant::now(),
                    (_, certain) = session.lost() => certain.min(Instant::now()),
                };
                spells.push(Spell { token, from, to });
                // Not in the last round, which only has to end.
                if spells.len() % DYING == DYING - 1 && !done.load(Ordering::Relaxed) {
                    drop(session);
                } else {
                    drop(session.end().await);
                }
            }
            spells
        });
    }
    let mut all = Vec::new();
    while let Some(spells) = tasks.join_next().await {
        all.push(spells?);
    }
    Ok(all)
}

/// Never more than `permits` at once, and of one permit each in the order of their tokens. Gives how often the lock was
/// held, and by how many at once.
///
/// # Errors
/// Which of them it was not so with.
pub fn judge(spells: &[Vec<Spell>], permits: u32) -> Result<(usize, usize)> {
    let mut spells: Vec<&Spell> = spells.iter().flatten().collect();
    spells.sort_by_key(|spell| spell.from);
    let mut most = 0;
    for (number, spell) in spells.iter().enumerate() {
        let before = spells[..number].iter().filter(|earlier| spell.from < earlier.to);
        let at_once: Vec<_> = before.chain([spell]).collect();
        ensure!(at_once.len() <= permits as usize, "more than {permits} hold the lock: {at_once:?}");
        most = most.max(at_once.len());
    }
    if permits == 1 {
        for pair in spells.windows(2) {
            ensure!(pair[0].token < pair[1].token, "out of turn: {pair:?}");
        }
    }
    Ok((spells.len(), most))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_holders_are_found_out_and_so_is_a_wrong_order() {
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        let spell = |token, from, to| Spell { token, from: at(from), to: at(to) };
        let right = vec![vec![spell(1, 0, 5), spell(7, 20, 25)], vec![spell(4, 5, 10)]];
        assert_eq!(judge(&right, 1).unwrap(), (3, 1));
        let two = vec![vec![spell(1, 0, 5)], vec![spell(4, 4, 10)]];
        assert!(judge(&two, 1).unwrap_err().to_string().contains("more than 1"));
        assert_eq!(judge(&two, 2).unwrap(), (2, 2));
        // One that lasts longer than those behind it.
        let long = vec![vec![spell(1, 0, 50)], vec![spell(2, 1, 2), spell(3, 3, 4), spell(4, 5, 6)]];
        assert_eq!(judge(&long, 2).unwrap(), (4, 2));
        let overtaken = vec![vec![spell(9, 0, 5)], vec![spell(4, 5, 10)]];
        assert!(judge(&overtaken, 1).unwrap_err().to_string().contains("out of turn"));
    }
}
