//! The metrics registry, which is created once, passed to each module and encoded on request.

use std::collections::HashMap;

use prometheus::{IntGauge, Opts, Registry, TextEncoder};

use crate::sys;

/// The content type of the output of [`encode`]: the Prometheus text exposition format 0.0.4.
///
/// <https://prometheus.io/docs/instrumenting/exposition_formats/#basic-info>
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Creates a registry with the metrics common to every process: `hearth_build_info{version}`, which
/// is always 1, and on Linux the process metrics (`process_cpu_seconds_total`, `process_open_fds`,
/// `process_resident_memory_bytes`, …).
///
/// `version` is the version of the binary. Every series has a `node` label with the node's
/// configured name, because the address by which a scraper discovered the node may not identify it.
pub fn registry(version: &str, node: &str) -> Result<Registry, prometheus::Error> {
    let registry =
        Registry::new_custom(None, Some(HashMap::from([("node".to_owned(), node.to_owned())])))?;
    let build_info = IntGauge::with_opts(
        Opts::new(
            "hearth_build_info",
            "Always 1. The version label holds the version of the binary.",
        )
        .const_label("version", version),
    )?;
    build_info.set(1);
    registry.register(Box::new(build_info))?;
    if let Some(collector) = sys::process_collector() {
        registry.register(collector)?;
    }
    Ok(registry)
}

/// Encodes all registered metrics as text. Serve it with [`CONTENT_TYPE`].
///
/// Fails if a collector returns something that the format cannot represent, such as a family
/// without metrics. The registry is not affected.
pub fn encode(registry: &Registry) -> Result<String, prometheus::Error> {
    TextEncoder::new().encode_to_string(&registry.gather())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_info_names_version_and_node() {
        let text = encode(&registry("1.2.3", "n\"1").unwrap()).unwrap();
        assert!(text.contains("# TYPE hearth_build_info gauge\n"), "{text}");
        assert!(
            text.contains("hearth_build_info{version=\"1.2.3\",node=\"n\\\"1\"} 1\n"),
            "{text}"
        );
    }

    #[test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
    fn includes_process_metrics() {
        let text = encode(&registry("1.2.3", "n1").unwrap()).unwrap();
        let expected = [
            "process_cpu_seconds_total",
            "process_open_fds",
            "process_max_fds",
            "process_resident_memory_bytes",
            "process_start_time_seconds",
            "process_threads",
        ];
        for name in expected {
            assert!(
                text.lines().any(|line| line.starts_with(&format!("{name}{{node=\"n1\"}} "))),
                "{name} in {text}"
            );
        }
    }
}
