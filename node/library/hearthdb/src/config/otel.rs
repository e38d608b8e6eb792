//! The standard `OTEL_*` variables, as defaults of the `trace` settings:
//! <https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/>.

use hearthdb_monitoring::traces::parse_exact_collector_url;

use crate::config::settings::Settings;

/// Applies the variables to the settings that are not `is_explicit`.
///
/// # Errors
/// Returns a warning for a value that is not supported, and leaves its setting unchanged. It must
/// not stop the node, because platforms set these variables for every process.
pub(crate) fn apply(
    settings: &mut Settings,
    is_explicit: impl Fn(&str) -> bool,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<(), String> {
    let is = |name, value| variable(name).is_some_and(|it| it.eq_ignore_ascii_case(value));
    if is("OTEL_SDK_DISABLED", "true")
        || is("OTEL_TRACES_EXPORTER", "none")
        || is("OTEL_TRACES_SAMPLER", "always_off")
    {
        settings.trace_endpoint = None;
        return Ok(());
    }
    let otlp = |name| variable(&format!("OTEL_EXPORTER_OTLP_{name}"));
    let base = otlp("ENDPOINT").map(|base| format!("{}/v1/traces", base.trim_end_matches('/')));
    if let Some(url) = otlp("TRACES_ENDPOINT").or(base).filter(|_| !is_explicit("trace_endpoint")) {
        let ignored = |reason| format!("the OTEL_EXPORTER_OTLP endpoint is ignored: {reason}");
        if otlp("TRACES_PROTOCOL")
            .or(otlp("PROTOCOL"))
            .is_some_and(|it| it.eq_ignore_ascii_case("grpc"))
        {
            return Err(ignored(
                "gRPC is not supported. Use the protocol http/protobuf".to_owned(),
            ));
        }
        if variable("OTEL_TRACES_EXPORTER").is_some_and(|it| !it.to_lowercase().contains("otlp")) {
            return Err(ignored("OTEL_TRACES_EXPORTER does not include otlp".to_owned()));
        }
        settings.trace_endpoint = Some(parse_exact_collector_url(&url).map_err(ignored)?);
    }
    let Some(sampler) = variable("OTEL_TRACES_SAMPLER").filter(|_| !is_explicit("trace_percent"))
    else {
        return Ok(());
    };
    let ratio = match sampler.to_lowercase().trim_start_matches("parentbased_") {
        "always_on" => Some(1.0),
        "always_off" => Some(0.0),
        "traceidratio" => {
            variable("OTEL_TRACES_SAMPLER_ARG").map_or(Some(1.0), |it| it.parse().ok())
        }
        _ => None,
    };
    let ratio = ratio.filter(|it| (0.0..=1.0).contains(it)).ok_or_else(|| {
        format!(
            "OTEL_TRACES_SAMPLER={sampler} is ignored. Use always_on, always_off, or traceidratio \
             with an OTEL_TRACES_SAMPLER_ARG from 0 to 1"
        )
    })?;
    settings.trace_percent = 100.0 * ratio;
    Ok(())
}
