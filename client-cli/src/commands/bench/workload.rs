//! Defines the requests of each workload.

use hearth_client::batch;
use hearth_client::batch::Operation;
use hearth_client::client::Call;
use hearth_client::error::Error;
use hearth_client::kv::Consistency;
use hearth_client::txn::{Op, Txn};
use hearth_client::unstable::{Query, RequestKind, resource_path};
use hearthdb_workload::load::KeyDistribution;
use hyper::Method;
use serde_json::json;

use super::DataArgs;
use crate::support::failure::Failure;
use crate::support::scratch::unique_prefix;

/// Builds the request for a key.
type MakeCall = Box<dyn Fn(&str) -> Result<Call, Error>>;

/// A benchmark workload.
pub(super) struct Workload {
    pub(super) name: &'static str,
    pub(super) requests: Vec<RequestSpec>,
    /// Request sent once per key before the run, to create the keys that will be read.
    pub(super) setup: Option<RequestSpec>,
    /// Request sent once per key after the run, to clean up.
    pub(super) cleanup: Option<RequestSpec>,
    /// Prefix of all the workload's keys, deleted after the run.
    pub(super) prefix: Option<String>,
    /// `None` if the workload uses no keys.
    pub(super) data: Option<DataArgs>,
    pub(super) key_distribution: KeyDistribution,
}

/// One type of request in a workload.
pub(super) struct RequestSpec {
    pub(super) name: &'static str,
    /// Weight relative to the other request types.
    pub(super) weight: u32,
    pub(super) make_call: MakeCall,
    /// Expected size of the response body, if known.
    pub(super) body_bytes: Option<usize>,
    /// Text that must not appear in a successful response.
    pub(super) forbidden_text: Option<&'static str>,
}

impl Workload {
    /// Returns a workload that uses no keys.
    fn new(name: &'static str, requests: Vec<RequestSpec>) -> Self {
        Self {
            name,
            requests,
            setup: None,
            cleanup: None,
            prefix: None,
            data: None,
            key_distribution: KeyDistribution::Uniform(1),
        }
    }

    /// Returns a workload on the keys of `data`, which are under `prefix`.
    fn on_keys(
        name: &'static str,
        requests: Vec<RequestSpec>,
        prefix: String,
        data: DataArgs,
    ) -> Result<Self, Failure> {
        Ok(Self {
            prefix: Some(prefix),
            key_distribution: key_distribution(&data)?,
            data: Some(data),
            ..Self::new(name, requests)
        })
    }
}

impl RequestSpec {
    fn new(name: &'static str, make_call: MakeCall) -> Self {
        Self { name, weight: 1, make_call, body_bytes: None, forbidden_text: None }
    }
}

/// Writes keys.
pub(super) fn put(data: DataArgs) -> Result<Workload, Failure> {
    let run_prefix = unique_prefix(&data.prefix);
    let put = put_request(&data, &run_prefix);
    Workload::on_keys("put", vec![put], run_prefix, data)
}

/// Writes `operations` keys per request.
pub(super) fn batch(data: DataArgs, operations: u16) -> Result<Workload, Failure> {
    let run_prefix = unique_prefix(&data.prefix);
    let (value, key_prefix) = ("v".repeat(data.value_bytes), run_prefix.clone());
    let call: MakeCall = Box::new(move |key| {
        let put = |number| Operation::put(format!("{key_prefix}{key}/{number}"), value.clone());
        batch::build_request(&(0..operations).map(put).collect::<Vec<_>>(), None)
    });
    // The body reports each operation's result, and a failure has a `code` field.
    let forbidden_text = Some("\"code\":");
    let batch = RequestSpec { forbidden_text, ..RequestSpec::new("batch", call) };
    Workload::on_keys("batch", vec![batch], run_prefix, data)
}

/// Reads keys.
pub(super) fn get(data: DataArgs, consistency: Consistency) -> Result<Workload, Failure> {
    let run_prefix = unique_prefix(&data.prefix);
    let get = get_request(&data, &run_prefix, consistency, 1);
    Ok(Workload {
        setup: Some(put_request(&data, &run_prefix)),
        ..Workload::on_keys("get", vec![get], run_prefix, data)?
    })
}

/// Reads and writes keys. `reads` is the percentage of reads.
pub(super) fn mixed(
    data: DataArgs,
    consistency: Consistency,
    reads: u32,
) -> Result<Workload, Failure> {
    let run_prefix = unique_prefix(&data.prefix);
    let get = get_request(&data, &run_prefix, consistency, reads);
    let put = RequestSpec { weight: 100 - reads, ..put_request(&data, &run_prefix) };
    Ok(Workload {
        setup: Some(put_request(&data, &run_prefix)),
        ..Workload::on_keys("mixed", vec![get, put], run_prefix, data)?
    })
}

/// Runs transactions that each update two counters.
pub(super) fn txn(data: DataArgs) -> Result<Workload, Failure> {
    let run_prefix = unique_prefix(&data.prefix);
    let (from, to) = (format!("{run_prefix}from/"), format!("{run_prefix}to/"));
    let call: MakeCall = Box::new(move |key| {
        let add = |prefix, by| Op::add(format!("{prefix}{key}"), by);
        let txn = Txn::unconditional([add(&from, -1), add(&to, 1)]);
        Call::write(Method::POST, "/v1/txn", None).json(&txn)
    });
    Workload::on_keys("txn", vec![RequestSpec::new("txn", call)], run_prefix, data)
}

/// Appends to age lists.
pub(super) fn age(data: DataArgs) -> Result<Workload, Failure> {
    let run_prefix = unique_prefix(&data.prefix);
    let name_prefix = run_prefix.clone();
    let call: MakeCall = Box::new(move |key| {
        let body = json!({"name": format!("{name_prefix}{key}"), "age": 42});
        Call::write(Method::PUT, "/age", None).json(&body)
    });
    let remove: MakeCall = Box::new(move |key| {
        Ok(Call::write(
            Method::DELETE,
            resource_path("/age", "name", &format!("{run_prefix}{key}"))?,
            None,
        ))
    });
    Ok(Workload {
        cleanup: Some(RequestSpec::new("delete", remove)),
        key_distribution: key_distribution(&data)?,
        data: Some(data),
        ..Workload::new("age", vec![RequestSpec::new("age", call)])
    })
}

/// Repeats one fixed request.
pub(super) fn simple(name: &'static str, path: &'static str) -> Result<Workload, Failure> {
    let call: MakeCall = Box::new(move |_| Ok(Call::get(RequestKind::Write, path)));
    Ok(Workload::new(name, vec![RequestSpec::new(name, call)]))
}

fn key_distribution(data: &DataArgs) -> Result<KeyDistribution, Failure> {
    let Some(exponent) = data.zipf else {
        return Ok(KeyDistribution::Uniform(data.keys));
    };
    KeyDistribution::zipf(data.keys, exponent).ok_or_else(|| {
        Failure::Usage(format!("invalid --zipf {exponent}: must be a non-negative number"))
    })
}

fn put_request(data: &DataArgs, prefix: &str) -> RequestSpec {
    let (value, prefix) = ("v".repeat(data.value_bytes), prefix.to_owned());
    let call: MakeCall = Box::new(move |key| {
        let path = resource_path("/v1/kv", "key", &format!("{prefix}{key}"))?;
        Ok(Call { body: value.clone().into(), ..Call::write(Method::PUT, path, None) })
    });
    RequestSpec::new("put", call)
}

fn get_request(
    data: &DataArgs,
    prefix: &str,
    consistency: Consistency,
    weight: u32,
) -> RequestSpec {
    let prefix = prefix.to_owned();
    let call: MakeCall = Box::new(move |key| {
        let path = resource_path("/v1/kv", "key", &format!("{prefix}{key}"))?;
        Ok(Call::get(RequestKind::Read, consistency.add_to_query(Query::new(path)).finish()))
    });
    RequestSpec { weight, body_bytes: Some(data.value_bytes), ..RequestSpec::new("get", call) }
}
