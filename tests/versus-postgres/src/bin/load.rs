//! The load generator. Each client sends one request at a time to one address.
//!
//! Requests that are under way at the end are awaited and counted, so that none hides from the p99.
//! It shares the CPUs with the services, so it speaks only as much HTTP as they need.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{LazyLock, Once};
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use versus_postgres::{AGE_NAMES, BODY_BYTES, BoxError, TOPICS, USERS};

const USAGE: &str = "usage: load ROUTE SECONDS CLIENTS POSTS ADDRESS... \
    With 0 seconds, it runs until standard input ends";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// With this exponent, the first account has 38 % of the samples, and the first ten have 77 %.
const ZIPF_EXPONENT: f64 = 1.5;

static IS_OVER: AtomicBool = AtomicBool::new(false);
static FIRST_FAILURE: Once = Once::new();

#[derive(Default)]
struct Results {
    /// Of all requests, including the failed ones.
    latencies: Vec<Duration>,
    errors: usize,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let args = Vec::from_iter(std::env::args());
    let [_, route, seconds, clients, posts, addresses @ ..] = args.as_slice() else {
        return Err(USAGE.into());
    };
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    let mut tasks = JoinSet::new();
    for address in addresses.iter().cycle().take(clients.parse()?) {
        tasks.spawn(run_client(route.clone(), address.clone(), posts.parse()?));
    }
    let start = Instant::now();
    std::thread::spawn(move || {
        if duration.is_zero() {
            drop(io::copy(&mut io::stdin(), &mut io::sink()));
        }
        std::thread::sleep(duration);
        IS_OVER.store(true, Relaxed);
    });
    let clients = tasks.join_all().await;
    let elapsed = start.elapsed();

    let Results { mut latencies, mut errors } = Results::default();
    for results in clients {
        let results = results?;
        latencies.extend(results.latencies);
        errors += results.errors;
    }
    latencies.sort_unstable();
    let last = latencies.len().checked_sub(1).ok_or("no request was sent")?;
    let percentile_ms = |percent: usize| latencies[last * percent / 100].as_secs_f64() * 1e3;
    let ok = latencies.len() - errors;
    let report = serde_json::json!({
        "ok": ok,
        "errors": errors,
        "rate": ok as f64 / elapsed.as_secs_f64(),
        "p50_ms": percentile_ms(50),
        "p99_ms": percentile_ms(99),
        "max_ms": percentile_ms(100),
    });
    println!("{report}");
    Ok(())
}

async fn run_client(route: String, address: String, posts: i64) -> io::Result<Results> {
    let (random, mut results) = (RandomState::new(), Results::default());
    let mut connection = Connection::open(&address).await?;
    while !IS_OVER.load(Relaxed) {
        let random = random.hash_one(results.latencies.len());
        let request = request(&route, &address, posts, random, &connection.position);
        let start = Instant::now();
        let outcome = timeout(REQUEST_TIMEOUT, connection.call(&request)).await;
        results.latencies.push(start.elapsed());
        if let Err(error) = outcome.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            results.errors += 1;
            FIRST_FAILURE.call_once(|| eprintln!("{route} failed on {address}: {error}"));
            connection = Connection::open(&address).await?;
        }
    }
    Ok(results)
}

/// Returns the text of a request. Any route that is not listed is a path to get.
fn request(route: &str, address: &str, posts: i64, random: u64, position: &str) -> String {
    let (first, second) = (i64::from(random as u32), (random >> 32) as i64);
    let (user, topic, name) = (first % USERS, second % TOPICS, first % AGE_NAMES);
    let (mut header, mut body) = (position.to_owned(), String::new());
    let line = match route {
        "get" | "local-get" => format!("GET /{route}/{}", first % posts),
        "insert" => {
            let text = "x".repeat(BODY_BYTES);
            body = format!(
                r#"{{"slug":"{random:x}","topic":{topic},"author":{user},"body":"{text}"}}"#
            );
            "POST /insert".to_owned()
        }
        "page" | "local-page" => format!("GET /{route}/{topic}"),
        "transfer" => {
            let other_user = (user + 1 + second % (USERS - 1)) % USERS;
            format!("POST /transfer/{user}/{other_user}")
        }
        "zipf" => {
            let (from, to) = zipf_pair(random);
            format!("POST /transfer/{from}/{to}")
        }
        "hot" | "hot-add" => format!("POST /{route}"),
        "age-put" => {
            body = format!(r#"{{"name":"written-{name}","age":{}}}"#, second % 100);
            "PUT /age".to_owned()
        }
        "age-get" => format!("GET /age/seed-{name}"),
        "purchase" => {
            header = format!("idempotency-key: {random:032x}\r\n");
            format!("POST /purchase/{user}")
        }
        path => format!("GET /{path}"),
    };
    format!(
        "{line} HTTP/1.1\r\nhost: {address}\r\ncontent-type: application/json\r\n{header}\
        content-length: {}\r\n\r\n{body}",
        body.len()
    )
}

/// Returns two different accounts, each from a Zipf distribution.
fn zipf_pair(mut random: u64) -> (usize, usize) {
    static CUMULATIVE: LazyLock<Vec<f64>> = LazyLock::new(|| {
        let sums = (1..=USERS).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-ZIPF_EXPONENT);
            Some(*sum)
        });
        sums.collect()
    });
    let total = CUMULATIVE[CUMULATIVE.len() - 1];
    let sample = |bits: u32| {
        let point = total * f64::from(bits) / 2_f64.powi(32);
        CUMULATIVE.partition_point(|sum| *sum < point)
    };
    loop {
        let (from, to) = (sample(random as u32), sample((random >> 32) as u32));
        if from != to {
            return (from, to);
        }
        random = RandomState::new().hash_one(random);
    }
}

/// A connection, with the buffers of its last response.
struct Connection {
    tcp: BufReader<TcpStream>,
    head: String,
    body: Vec<u8>,
    /// The last `Hearth-Position` header with its line end, which the next request returns.
    position: String,
}

impl Connection {
    async fn open(address: &str) -> io::Result<Self> {
        let tcp = TcpStream::connect(address).await?;
        tcp.set_nodelay(true)?;
        Ok(Self {
            tcp: BufReader::new(tcp),
            head: String::new(),
            body: Vec::new(),
            position: String::new(),
        })
    }

    /// Fails with the text of the response unless its status is 2xx.
    async fn call(&mut self, request: &str) -> io::Result<()> {
        let Self { tcp, head, body, position } = self;
        tcp.write_all(request.as_bytes()).await?;
        head.clear();
        while tcp.read_line(head).await? > "\r\n".len() {}
        let body_bytes = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())
            .ok_or_else(|| io::Error::other(format!("no content-length in {head:?}")))?;
        if let Some(line) = head.split_inclusive('\n').find(|it| it.starts_with("hearth-position"))
        {
            line.clone_into(position);
        }
        body.resize(body_bytes, 0);
        tcp.read_exact(body).await?;
        if !head.starts_with("HTTP/1.1 2") {
            return Err(io::Error::other(format!("{head}{}", String::from_utf8_lossy(body))));
        }
        Ok(())
    }
}
