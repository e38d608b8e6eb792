//! Concurrent clients that send a random mix of requests and record the history.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use hearth_client::client::{Call, Client};
use hearth_client::endpoint::Endpoint;
use hearth_client::error::{Error, Outcome, Problem};
use hearth_client::idempotency::IdempotencyKey;
use hearth_client::kv::{Consistency, store_revision};
use hearth_client::txn::{Op, Txn};
use hearth_client::unstable::{HttpResponse, Query, RequestKind, format_ms, resource_path};
use hyper::Method;
use hyper::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::streams::parse_number;
use super::{Api, Key, ObservedValue, Operation, Request, Response, etcd};

/// Number of registers in use at a time. It is small so that clients contend for them.
const REGISTERS: u32 = 8;
/// Number of operations after which a new set of registers is used. Each key's history must stay
/// short enough to search.
const OPERATIONS_PER_REGISTER_SET: u32 = REGISTERS * 40;
const COUNTERS: u32 = 16;
/// Maximum length of a list without duplicate ages.
const AGES_PER_LIST: u32 = 151;
/// Range of TTLs for expiring keys.
const TTL_MS: std::ops::Range<u64> = 500..3000;
/// Delay after a failed request, to avoid retrying in a tight loop while a node is down.
const FAILURE_PAUSE: Duration = Duration::from_millis(20);

/// The workload options of a check.
#[derive(Debug, Clone)]
pub struct Options {
    /// Number of clients. Client `i` uses endpoint `i % endpoints`.
    pub clients: u32,
    /// Connections to the etcd API of the same cluster. If there are any, half of the register
    /// requests use them. Client `i` uses connection `i % etcd_clients.len()`.
    pub etcd_clients: Vec<hearthdb_etcd_api::Client>,
    /// Duration of the workload.
    pub duration: Duration,
    /// The consistency level of reads. Anything weaker than linearizable is expected to fail the
    /// check.
    pub consistency: Consistency,
    /// Whether two in five requests go to the compute endpoints (`/cpu` and `/local_program`).
    pub compute: bool,
    /// Seed for generating requests.
    pub seed: u64,
    /// Prefix of all keys and list names. No other data may use it.
    pub prefix: String,
}

/// Returns the name of an age list.
pub fn list_name(prefix: &str, list: u32) -> String {
    format!("{prefix}{list:08}")
}

/// Counters shared by all clients.
#[derive(Default)]
struct SharedCounters {
    register_uses: AtomicU32,
    expiring_keys: AtomicU32,
    appended: AtomicU32,
    /// Number of completed operations, for progress reporting.
    completed: Arc<AtomicU32>,
}

/// Runs the clients for the configured duration and returns their history. `completed` counts
/// completed operations.
pub async fn run(
    client: &Client,
    endpoints: &[Endpoint],
    options: &Options,
    started: Instant,
    completed: Arc<AtomicU32>,
) -> Vec<Operation> {
    let shared = Arc::new(SharedCounters { completed, ..SharedCounters::default() });
    let mut tasks = JoinSet::new();
    let mut etcd_clients = options.etcd_clients.iter().cycle();
    for (number, endpoint) in (0..options.clients).zip(endpoints.iter().cycle()) {
        let worker = Worker {
            client: client.clone(),
            endpoint: endpoint.clone(),
            etcd_client: etcd_clients.next().cloned(),
            number,
            options: options.clone(),
            shared: Arc::clone(&shared),
            random: StdRng::seed_from_u64(options.seed.wrapping_add(number.into())),
            last_value: i64::from(number + 1) << 32,
            last_observed: HashMap::new(),
            started,
            history: Vec::new(),
        };
        tasks.spawn(worker.run());
    }
    let mut history = Vec::new();
    while let Some(result) = tasks.join_next().await {
        // A client that panicked has already printed its message, and its writes will be reported
        // as unexplained.
        history.extend(result.unwrap_or_default());
    }
    history
}

struct Worker {
    client: Client,
    endpoint: Endpoint,
    etcd_client: Option<hearthdb_etcd_api::Client>,
    number: u32,
    options: Options,
    shared: Arc<SharedCounters>,
    random: StdRng,
    /// The last value generated. Each client has its own range of values.
    last_value: i64,
    /// The last observed state of each key.
    last_observed: HashMap<Key, ObservedValue>,
    started: Instant,
    history: Vec<Operation>,
}

impl Worker {
    async fn run(mut self) -> Vec<Operation> {
        while self.started.elapsed() < self.options.duration {
            let request = self.sample_request();
            let begin = self.started.elapsed();
            let is_register = matches!(request.key(), Some(Key::Register(_)));
            let (api, key, response) = match &self.etcd_client {
                Some(client) if is_register && self.random.random_bool(0.5) => {
                    (Api::Etcd, None, self.execute_on_etcd(client, request).await)
                }
                _ => {
                    let is_repeated = request.is_write() && self.random.random_range(0..4) == 0;
                    let key = is_repeated.then(IdempotencyKey::random);
                    let response = self.execute(request, key.as_ref()).await;
                    (Api::Http, key, response)
                }
            };
            let end = self.started.elapsed();
            if let (Some(key), Response::Applied { .. }) = (key, &response) {
                self.resend(request, key).await;
            }
            if let (Request::Get(key), Response::Found { value, .. }) = (request, &response) {
                self.last_observed.insert(key, *value);
            }
            let is_definite = !matches!(response, Response::Rejected | Response::Unknown);
            self.history.push(Operation {
                client: self.number,
                api,
                request,
                response,
                begin,
                end,
            });
            self.shared.completed.fetch_add(1, Ordering::Relaxed);
            if !is_definite {
                sleep(FAILURE_PAUSE).await;
            }
        }
        self.history
    }

    fn sample_request(&mut self) -> Request {
        let next = |counter: &AtomicU32| counter.fetch_add(1, Ordering::Relaxed);
        if self.options.compute {
            match self.random.random_range(0..5) {
                0 => return Request::ComputeSum,
                1 => return Request::RunLocalProgram,
                _ => {}
            }
        }
        match self.random.random_range(0..100) {
            0..60 => {
                let uses = next(&self.shared.register_uses);
                let number = self.random.random_range(0..REGISTERS)
                    + uses / OPERATIONS_PER_REGISTER_SET * REGISTERS;
                self.sample_register_request(Key::Register(number))
            }
            60..70 => {
                let from = self.random.random_range(0..COUNTERS);
                let to = (from + self.random.random_range(1..COUNTERS)) % COUNTERS;
                Request::Transfer { from, to, client: self.number, value: self.next_value() }
            }
            70..73 => Request::Get(Key::Counter(self.random.random_range(0..COUNTERS))),
            73..77 => {
                let ttl = Duration::from_millis(self.random.random_range(TTL_MS));
                let key = Key::Expiring(next(&self.shared.expiring_keys));
                Request::Put { key, value: self.next_value(), only_if: None, ttl: Some(ttl) }
            }
            77..85 => {
                // Read one of the most recent keys, some of which have expired.
                let newest = self.shared.expiring_keys.load(Ordering::Relaxed);
                Request::Get(Key::Expiring(newest.saturating_sub(self.random.random_range(0..100))))
            }
            85..95 => {
                let appended = next(&self.shared.appended);
                Request::Append {
                    list: appended / AGES_PER_LIST,
                    age: u8::try_from(appended % AGES_PER_LIST).unwrap_or_default(),
                }
            }
            _ => Request::ListAges(self.shared.appended.load(Ordering::Relaxed) / AGES_PER_LIST),
        }
    }

    fn sample_register_request(&mut self, key: Key) -> Request {
        let observed = self.last_observed.remove(&key);
        match self.random.random_range(0..100) {
            0..55 => Request::Get(key),
            55..60 => Request::Delete(key),
            // The condition holds often enough, since the key has frequently not changed since the
            // last read.
            _ => Request::Put { key, value: self.next_value(), only_if: observed, ttl: None },
        }
    }

    fn next_value(&mut self) -> i64 {
        self.last_value += 1;
        self.last_value
    }

    /// Resends an applied write, like a client that lost the response. If it is applied again, the
    /// duplicate shows up in the watch events.
    async fn resend(&mut self, request: Request, idempotency_key: IdempotencyKey) {
        let mut endpoints = self.client.endpoints();
        let index = self.random.random_range(0..endpoints.len());
        if let (Some(endpoint), Ok(call)) =
            (endpoints.nth(index), self.build_call(request, Some(idempotency_key)))
        {
            drop(self.client.send_to(endpoint, &call).await);
        }
    }

    /// Sends a request once or, with an idempotency key, retries it until its outcome is known.
    async fn execute(
        &mut self,
        request: Request,
        idempotency_key: Option<&IdempotencyKey>,
    ) -> Response {
        let (deadline, mut maybe_applied) =
            (Instant::now() + self.client.options().request_timeout, false);
        let mut endpoints = self.client.endpoints().cycle();
        let mut endpoint = &self.endpoint;
        loop {
            let Ok(call) = self.build_call(request, idempotency_key.cloned()) else {
                return Response::Unknown;
            };
            let result = self.client.send_to(endpoint, &call).await;
            let response = result
                .map_or(Response::Unknown, |response| interpret_response(&request, &response));
            maybe_applied |= response == Response::Unknown;
            match response {
                // A rejection of this attempt does not rule out that an earlier attempt was
                // applied.
                Response::Rejected | Response::Unknown
                    if maybe_applied && idempotency_key.is_some() && Instant::now() < deadline =>
                {
                    sleep(FAILURE_PAUSE).await;
                    endpoint = endpoints.next().unwrap_or(endpoint);
                }
                Response::Rejected if maybe_applied => return Response::Unknown,
                response => return response,
            }
        }
    }

    async fn execute_on_etcd(
        &self,
        client: &hearthdb_etcd_api::Client,
        request: Request,
    ) -> Response {
        let (prefix, consistency) = (&self.options.prefix, self.options.consistency);
        let call = etcd::execute(client, request, prefix, consistency);
        match timeout(self.client.options().request_timeout, call).await {
            Ok(Some(response)) => response,
            Ok(None) | Err(_) => Response::Unknown,
        }
    }

    fn build_call(
        &self,
        request: Request,
        idempotency_key: Option<IdempotencyKey>,
    ) -> Result<Call, Error> {
        let full_key = |key: Key| format!("{}{key}", self.options.prefix);
        let path = |key: Key| resource_path("/v1/kv", "key", &full_key(key));
        let list = |list| list_name(&self.options.prefix, list);
        let write = |method, path| Call::write(method, path, idempotency_key.as_ref());
        let read_call = |path| {
            Call::get(
                RequestKind::Read,
                self.options.consistency.add_to_query(Query::new(path)).finish(),
            )
        };
        Ok(match request {
            Request::Put { key, value, only_if, ttl } => {
                let query = Query::new(path(key)?);
                let query = match ttl {
                    Some(ttl) => query.with("ttl", format_ms(ttl)),
                    None => query,
                };
                let mut call = write(Method::PUT, query.finish());
                call.body = value.to_string().into();
                match only_if {
                    None => call,
                    Some(None) => call.header(IF_NONE_MATCH, "*")?,
                    Some(Some((revision, _))) => {
                        call.header(IF_MATCH, &format!("\"{revision}\""))?
                    }
                }
            }
            Request::Delete(key) => write(Method::DELETE, path(key)?),
            Request::Get(key) => read_call(path(key)?),
            Request::Transfer { from, to, client, value } => {
                let txn = Txn::unconditional([
                    Op::add(full_key(Key::Counter(from)), -1),
                    Op::add(full_key(Key::Counter(to)), 1),
                    Op::put(
                        full_key(Key::Marker(client)),
                        value.to_string().into(),
                        None,
                        None,
                        None,
                    ),
                ]);
                write(Method::POST, "/v1/txn".to_owned()).json(&txn)?
            }
            Request::Append { list: list_number, age } => {
                let body = serde_json::json!({"name": list(list_number), "age": age});
                write(Method::PUT, "/age".to_owned()).json(&body)?
            }
            Request::ListAges(list_number) => {
                read_call(resource_path("/age", "name", &list(list_number))?)
            }
            Request::ComputeSum => Call::get(RequestKind::Compute, "/cpu"),
            Request::RunLocalProgram => Call::get(RequestKind::Write, "/local_program"),
        })
    }
}

/// Interprets the HTTP response to `request`.
fn interpret_response(request: &Request, response: &HttpResponse) -> Response {
    if let (200, Request::ComputeSum | Request::RunLocalProgram) =
        (response.status.as_u16(), request)
    {
        return response.json().map_or(Response::Unknown, Response::Computed);
    }
    // A response without a revision cannot be checked, so it counts as a failure.
    let Some(revision) = store_revision(&response.headers) else {
        return interpret_failure(response);
    };
    let etag = || response.header(&ETAG).trim_matches('"').parse().ok();
    match (response.status.as_u16(), request) {
        (200, Request::Get(_)) => {
            let found = etag().zip(parse_number(&response.body));
            found
                .map_or(Response::Unknown, |value| Response::Found { revision, value: Some(value) })
        }
        (404, Request::Get(_)) => Response::Found { revision, value: None },
        (200, Request::ListAges(_)) => {
            match serde_json::from_slice::<Vec<(String, u8)>>(&response.body) {
                Ok(ages) => Response::Listed {
                    revision,
                    ages: ages.into_iter().map(|(_, age)| age).collect(),
                },
                Err(_) => Response::Unknown,
            }
        }
        (200 | 201 | 204, _) => Response::Applied { revision },
        (404, Request::Delete(_)) => Response::ConditionFailed { revision, current: None },
        (412, _) => Response::ConditionFailed { revision, current: etag() },
        _ => interpret_failure(response),
    }
}

fn interpret_failure(response: &HttpResponse) -> Response {
    let problem = Problem::parse(response.status.as_u16(), &response.headers, &response.body);
    match problem.map(|problem| problem.outcome) {
        Some(Outcome::NotApplied) => Response::Rejected,
        _ => Response::Unknown,
    }
}
