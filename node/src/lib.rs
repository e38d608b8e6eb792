//! `hearthd`, the first application of the [`hearth`] library: the four endpoints of the Python
//! service that it replaces. They are in [`endpoints`].

mod allocator;
mod cluster_program;
pub mod endpoints;
mod settings;

// Only the features of its dependencies matter.
use hearthdb_workspace_hack as _;

use std::fs::File;
use std::io;
use std::sync::{Arc, OnceLock};

use hearth::{App, BoxError, Context, DevCluster};
use hearthdb_compute::cpu::Cpu;
use hearthdb_compute::local_program::LocalProgram;
use hearthdb_compute::pool::ComputeMetrics;
use hearthdb_compute::very_important_value::LOCK_VARIABLE;
use hearthdb_http::endpoint::Endpoint;

pub use crate::settings::ComputeSettings;

/// Returns the application.
pub fn app() -> App {
    let program = Arc::new(OnceLock::<LocalProgram>::new());
    let started = Arc::clone(&program);
    let end_runs = async move |_| {
        if let Some(program) = started.get() {
            program.shut_down().await;
        }
        Ok(())
    };
    let app = App::new("hearthd", env!("CARGO_PKG_VERSION"))
        .openapi(include_str!("endpoints/openapi.json"))
        .dev(prepare_dev)
        .on_shutdown(end_runs);
    let app = hearth::unstable::without_generated_token(app);
    hearth::unstable::with_endpoints(app, move |settings: &ComputeSettings, context| {
        start_endpoints(settings, context, &program)
    })
}

/// Starts the workers of the compute endpoints, stores the local program in `slot`, and returns all
/// routes.
fn start_endpoints(
    settings: &ComputeSettings,
    context: Context,
    slot: &OnceLock<LocalProgram>,
) -> Result<Vec<Endpoint>, BoxError> {
    if let Some(missing) = settings.lock_file().filter(|file| !file.exists()) {
        tracing::info!(
            "lock file {} does not exist; each /local_program run waits three seconds for it",
            missing.display()
        );
    }
    allocator::register_metrics(context.registry())?;
    let node = context.clone();
    tokio::spawn(async move { node.ready().await.map(|()| allocator::purge_after_startup()) });
    let metrics = ComputeMetrics::register(context.registry())?;
    let program = LocalProgram::new(settings.local_program()?, context.registry(), &metrics)?;
    let program = slot.get_or_init(|| program);
    let mut endpoints = endpoints::age::endpoints();
    endpoints.push(endpoints::cpu::endpoint(Cpu::new(&settings.cpu(), &metrics)?, context.clone()));
    endpoints.extend(endpoints::local_program::endpoints(program, settings.post_bytes_max()));
    cluster_program::start(
        settings.compute_local_program_path.as_deref(),
        &context,
        &mut endpoints,
    );
    Ok(endpoints)
}

/// Creates the lock file that the bundled program waits for, and suggests the four endpoints.
fn prepare_dev(cluster: &mut DevCluster) -> io::Result<()> {
    let lock = cluster.data_dir.join("very_important_value.lock");
    File::options().create(true).append(true).open(&lock)?;
    cluster.flags.push(format!("--compute-local-program-env={LOCK_VARIABLE}={}", lock.display()));
    let node = |index: usize| cluster.addresses[index.min(cluster.addresses.len() - 1)];
    let options = r#"-H 'Idempotency-Key: ann-1' -d '{"name":"Ann","age":41}'"#;
    cluster.examples = vec![
        format!("curl -X PUT {}/age {options}", node(0)),
        format!("curl {}/age/Ann", node(1)),
        format!("curl {}/cpu", node(2)),
        format!("curl {}/local_program", node(0)),
    ];
    // `cargo run` has not built the CLI.
    if std::env::current_exe()?.components().any(|part| part.as_os_str() == "target") {
        let profile = if cfg!(debug_assertions) { "" } else { " --release" };
        cluster.cli = format!("cargo run{profile} -p hearthdb-cli --");
    }
    Ok(())
}
