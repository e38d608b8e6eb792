//! Runs a workload and measures the results.

use std::ops::Range;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant, SystemTime};

use hearth_client::client::Client;
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearthdb_workload::load::request::{KEY_PLACEHOLDER, PreparedRequester, Request};
use hearthdb_workload::load::{LoadRunner, Pace, Plan, Samples, http1, send_per_key};
use tokio::signal::ctrl_c;
use tokio::time::{MissedTickBehavior, interval_at};

use super::LoadArgs;
use super::report::{IntervalStats, Measurements, Report, Settings};
use super::workload::{RequestSpec, Workload};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::custom_bar;
use crate::support::scratch::{delete_prefix, reachable_endpoints};

/// Number of connections used to write the keys before a run and to remove them afterwards.
const SETUP_CONNECTIONS: u32 = 64;
/// Interval at which statistics are collected during a run.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a workload, prints the report, and removes the data that the workload wrote.
pub(super) async fn run(
    workload: Workload,
    load: LoadArgs,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let (endpoints, is_node_unoptimised) = reachable_endpoints(client, output).await?;
    for (program, is_unoptimised) in
        [("the server", is_node_unoptimised), ("hearth", cfg!(debug_assertions))]
    {
        if is_unoptimised {
            output.note(&format!(
                "warning: {program} is an unoptimised build, so the results are far too low. Build \
                 it with --release"
            ));
        }
    }
    // Setup and cleanup also use only the reachable endpoints.
    let client = &Client::new(endpoints.clone(), client.options().clone())?;
    let result = measure_workload(&workload, &load, client, &endpoints).await;
    // Clean up even if the run failed.
    let cleanup_result = clean_up(&workload, client, &endpoints).await;
    let report = result?;
    report.write(output)?;
    cleanup_result?;
    report.ensure_success()
}

async fn measure_workload(
    workload: &Workload,
    load: &LoadArgs,
    client: &Client,
    endpoints: &[Endpoint],
) -> Result<Report, Failure> {
    prepare(workload, client, endpoints).await?;

    let requesters = create_requesters(client, endpoints, load.connections, &workload.requests)?;
    let (wall_start, begin) = (SystemTime::now(), Instant::now() + load.warm_up);
    let end = begin + load.duration;
    let plan = Plan {
        weights: workload.requests.iter().map(|request| request.weight).collect(),
        keys: workload.key_distribution,
        timeout: client.options().request_timeout,
        begin,
        end,
    };
    let pace =
        |number| Pace::open_loop(load.rate?.into(), number, load.connections, begin - load.warm_up);
    let paces = (0..load.connections).map(|number| pace(number).unwrap_or(Pace::Closed));
    let connections = requesters.into_iter().zip(paces).collect();
    let seed = load.seed.unwrap_or_else(rand::random);
    let runner = LoadRunner::start(plan, connections, load.threads, seed).map_err(|error| {
        Failure::Failed(format!("cannot spawn a load generator thread: {error}"))
    })?;
    let measurements = collect_measurements(runner, begin..end, workload.requests.len()).await;
    let settings = Settings::new(load, workload.data.as_ref(), endpoints);
    Ok(Report::new(workload, settings, wall_start, measurements))
}

/// Writes the keys that the workload reads, and checks that the cluster accepts each request type.
async fn prepare(
    workload: &Workload,
    client: &Client,
    endpoints: &[Endpoint],
) -> Result<(), Failure> {
    let first_key = KEY_PLACEHOLDER.replace('-', "0");
    if let (Some(fill), Some(data)) = (&workload.setup, &workload.data) {
        client.call((fill.make_call)(&first_key)?).await?;
        let fill = create_requesters(client, endpoints, SETUP_CONNECTIONS, slice::from_ref(fill))?;
        let done = Arc::new(AtomicU32::new(0));
        let filling = send_per_key(fill, 0..data.keys, &done);
        let bar = custom_bar(Some(data.keys.into()), "{bar:30} {pos} of {len} keys written");
        let progress = async {
            loop {
                bar.set_position(done.load(Ordering::Relaxed).into());
                tokio::time::sleep(SAMPLE_INTERVAL / 10).await;
            }
        };
        let filled = tokio::select! {
            filled = filling => {
                filled.map_err(|reason| format!("cannot write the initial keys: {reason}"))
            }
            () = progress => Ok(()),
            _ = ctrl_c() => Err("interrupted before the measurement started".to_owned()),
        };
        bar.finish_and_clear();
        filled.map_err(Failure::Failed)?;
    }
    for request in &workload.requests {
        client.call((request.make_call)(&first_key)?).await?;
    }
    Ok(())
}

/// Removes the data that a workload wrote.
async fn clean_up(
    workload: &Workload,
    client: &Client,
    endpoints: &[Endpoint],
) -> Result<(), Failure> {
    let Some(data) = &workload.data else {
        return Ok(());
    };
    if let Some(remove) = &workload.cleanup {
        let remove =
            create_requesters(client, endpoints, SETUP_CONNECTIONS, slice::from_ref(remove))?;
        let removed = send_per_key(remove, 0..data.keys, &Arc::default()).await;
        return removed.map_err(|reason| {
            Failure::Failed(format!("cannot remove the benchmark's age lists: {reason}"))
        });
    }
    match &workload.prefix {
        Some(prefix) => delete_prefix(client, prefix).await,
        None => Ok(()),
    }
}

/// Creates connections that send `requests`, and assigns them to the endpoints round-robin.
fn create_requesters(
    client: &Client,
    endpoints: &[Endpoint],
    connections: u32,
    requests: &[RequestSpec],
) -> Result<Vec<PreparedRequester>, Failure> {
    (0..connections)
        .zip(endpoints.iter().cycle())
        .map(|(_, endpoint)| {
            let encoded = requests.iter().map(|request| {
                let bytes =
                    client.encode_request(endpoint, &(request.make_call)(KEY_PLACEHOLDER)?)?;
                Ok::<_, Error>(
                    Request::new(bytes, request.body_bytes)
                        .with_forbidden_text(request.forbidden_text),
                )
            });
            let connection = http1::Connection::new(endpoint.clone(), client.connector(endpoint)?);
            Ok(PreparedRequester { connection, requests: encoded.collect::<Result<_, _>>()? })
        })
        .collect()
}

/// Collects statistics from `runner` until it finishes or is interrupted. `window` is the
/// measurement window, which excludes the warm-up.
async fn collect_measurements(
    mut runner: LoadRunner,
    window: Range<Instant>,
    request_types: usize,
) -> Measurements {
    let bar = custom_bar(Some((window.end - window.start).as_secs()), "{bar:30} {msg}");
    bar.set_message("warming up");
    let mut measurements = Measurements {
        samples: Samples::new(request_types),
        intervals: Vec::new(),
        elapsed: Duration::ZERO,
        busy: None,
    };
    let mut ticks = interval_at((window.start + SAMPLE_INTERVAL).into(), SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_finished = false;
    while !is_finished {
        tokio::select! {
            _ = ticks.tick() => {}
            busy = runner.join() => (measurements.busy, is_finished) = (Some(busy), true),
            _ = ctrl_c() => is_finished = true,
        }
        let samples = runner.take_samples();
        let until = Instant::now().min(window.end).saturating_duration_since(window.start);
        // Late responses count toward the last second.
        if until > measurements.elapsed {
            let second = IntervalStats::new(&samples, measurements.elapsed, until);
            bar.set_position(until.as_secs());
            bar.set_message(second.to_string());
            measurements.intervals.push(second);
        }
        measurements.samples.merge(&samples);
        measurements.elapsed = until;
    }
    bar.finish_and_clear();
    measurements
}
