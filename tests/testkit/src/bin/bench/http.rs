//! `bench http`: the load generator for scripts. It sends one kind of request to any HTTP service,
//! and prints the results as JSON.
//!
//! Each client has one request in flight, and returns the last `Hearth-Position` that it received.
//! Requests that are in flight at the end are awaited and counted, so that a script can compare the
//! successes with the service's data.

use std::fmt::Write;
use std::io;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, ensure};
use hearthdb_testkit::load::Window;
use hearthdb_workload::load::http1::{self, Connection};
use hearthdb_workload::load::{KeyDistribution, LoadRunner, Pace, Plan, Requester};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::setup::parse_seconds;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const DURATION_MAX: Duration = Duration::from_hours(24);
const POSITION: &str = "hearth-position";
/// Of 10,000 numbers, the first then has 38 % of the samples, and the first ten have 77 %.
const ZIPF_EXPONENT: f64 = 1.5;
static IS_OVER: AtomicBool = AtomicBool::new(false);

/// Send requests to a running HTTP service, and print the results as JSON.
///
/// In the path, the body and the idempotency key, <N> is a random number below N, and <id> is 16
/// random hexadecimal digits. <pair N> is two different numbers with a slash between them, and
/// <zipf N> is such a pair from a Zipf distribution.
#[derive(Clone, clap::Args)]
pub struct Arguments {
    method: String,
    path: Template,
    /// The addresses over which the clients are spread, in this order.
    #[arg(required = true)]
    addresses: Vec<SocketAddr>,
    /// JSON body.
    #[arg(long, default_value = "")]
    body: Template,
    /// Value of the header Idempotency-Key.
    #[arg(long)]
    idempotency_key: Option<Template>,
    /// Number of clients.
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// Measurement time, in seconds. With 0, the load runs until standard input ends.
    #[arg(long, default_value = "5", value_parser = parse_seconds)]
    seconds: Duration,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let client = |address: &SocketAddr| Client {
        arguments: arguments.clone(),
        connection: Connection::new((*address).into(), None),
        // A fixed seed would repeat the IDs of an earlier run.
        rng: StdRng::seed_from_u64(rand::random()),
        position: None,
    };
    let addresses = arguments.addresses.iter().cycle().take(arguments.clients);
    let clients = addresses.map(|address| (client(address), Pace::Closed)).collect();
    let begin = Instant::now();
    let (keys, end) = (KeyDistribution::Uniform(1), begin + DURATION_MAX);
    let plan = Plan { weights: vec![1], keys, timeout: REQUEST_TIMEOUT, begin, end };
    let mut runner = LoadRunner::start(plan, clients, 1, 0)?;
    std::thread::spawn(move || {
        if arguments.seconds.is_zero() {
            // An error ends the input too.
            drop(io::copy(&mut io::stdin(), &mut io::sink()));
        }
        std::thread::sleep(arguments.seconds);
        IS_OVER.store(true, Relaxed);
    });
    runner.join().await;

    let window = Window { elapsed: begin.elapsed(), results: runner.take_samples() };
    for (reason, count) in &window.results.errors {
        eprintln!("{count} requests failed: {reason}");
    }
    ensure!(window.results.successes() > 0, "no request succeeded");
    let report = serde_json::json!({
        "ok": window.results.successes(),
        "errors": window.results.failures(),
        "rate": window.rate(),
        "p50_ms": window.quantile_ms(0.5),
        "p99_ms": window.quantile_ms(0.99),
        "max_ms": window.quantile_ms(1.0),
    });
    println!("{report}");
    Ok(())
}

struct Client {
    arguments: Arguments,
    connection: Connection,
    rng: StdRng,
    position: Option<String>,
}

impl Requester for Client {
    async fn ready(&mut self, due: Instant) -> Option<Instant> {
        (!IS_OVER.load(Relaxed)).then_some(due)
    }

    async fn send_request(&mut self, _operation: usize, _key: u32) -> Result<(), String> {
        let Arguments { method, path, body, idempotency_key, .. } = &self.arguments;
        let (path, body) = (path.fill(&mut self.rng), body.fill(&mut self.rng));
        let idempotency_key = idempotency_key.as_ref().map(|key| key.fill(&mut self.rng));
        let mut headers = vec![("content-type", "application/json")];
        headers.extend(idempotency_key.as_deref().map(|key| ("idempotency-key", key)));
        headers.extend(self.position.as_deref().map(|position| (POSITION, position)));
        let request = http1::encode(method, &path, &headers, Some(body.as_bytes()));
        let head = self.connection.send(&request).await.map_err(|error| error.to_string())?;
        if let Some(position) = self.connection.header(POSITION) {
            position.clone_into(self.position.get_or_insert_default());
        }
        let describe = || format!("{} {}", head.status, self.connection.body().escape_ascii());
        (200..300).contains(&head.status).ok_or_else(describe)
    }
}

/// A text with placeholders in angle brackets.
#[derive(Clone)]
struct Template(Vec<Part>);

#[derive(Clone)]
enum Part {
    Text(String),
    Id,
    Number(KeyDistribution),
    Pair(KeyDistribution),
}

impl FromStr for Template {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let count = |text: &str, min: u32| {
            let count = text.parse().ok().filter(|count| *count >= min);
            count.with_context(|| format!("expected a number of at least {min}, not {text:?}"))
        };
        let zipf = |count| KeyDistribution::zipf(count, ZIPF_EXPONENT).context("invalid exponent");
        let parts = text.split(['<', '>']).enumerate().map(|(index, part)| {
            Ok(match part.split_once(' ') {
                _ if index % 2 == 0 => Part::Text(part.to_owned()),
                None if part == "id" => Part::Id,
                Some(("pair", n)) => Part::Pair(KeyDistribution::Uniform(count(n, 2)?)),
                Some(("zipf", n)) => Part::Pair(zipf(count(n, 2)?)?),
                _ => Part::Number(KeyDistribution::Uniform(count(part, 1)?)),
            })
        });
        parts.collect::<Result<_>>().map(Self)
    }
}

impl Template {
    fn fill(&self, rng: &mut StdRng) -> String {
        let mut text = String::new();
        for part in &self.0 {
            // Writing to a string cannot fail.
            let _ = match part {
                Part::Text(literal) => text.write_str(literal),
                Part::Id => write!(text, "{:016x}", rng.random::<u64>()),
                Part::Number(numbers) => write!(text, "{}", numbers.sample(rng)),
                Part::Pair(numbers) => loop {
                    let (first, second) = (numbers.sample(rng), numbers.sample(rng));
                    if first != second {
                        break write!(text, "{first}/{second}");
                    }
                },
            };
        }
        text
    }
}
