//! Logging to standard error, for the examples and the node processes of tests.

pub(crate) use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// Installs the global subscriber. `RUST_LOG` takes levels and targets, as in `info,muster_router=debug`.
/// Without it, `default` applies to all targets.
pub(crate) fn init(default: LevelFilter) {
    let directives = std::env::var("RUST_LOG").unwrap_or_default();
    // `Targets` would read an empty directive as the default level `error`.
    let directives: Vec<_> = directives.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    let mut filter = Targets::new().with_default(default);
    if !directives.is_empty() {
        match directives.join(",").parse() {
            Ok(parsed) => filter = parsed,
            Err(error) => eprintln!("ignoring RUST_LOG: {error}"),
        }
    }
    let output = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(output).with(filter).init();
}
