//! The values of the manifest in the operations guide.

use std::time::Duration;

use muster_router::Health;

const GUIDE: &str = include_str!("../../../src/guide/operations.md");

#[derive(Clone)]
pub(super) struct Manifest {
    pub(super) replicas: usize,
    pub(super) parallel: bool,
    pub(super) publish_not_ready_addresses: bool,
    pub(super) min_ready: Duration,
    pub(super) grace_period: Duration,
    pub(super) startup: Probe,
    pub(super) readiness: Probe,
    pub(super) liveness: Probe,
    pub(super) min_nodes: usize,
    pub(super) stop_delay: Duration,
}

#[derive(Clone)]
pub(super) struct Probe {
    pub(super) path: &'static str,
    pub(super) period: Duration,
    pub(super) failure_threshold: u32,
}

impl Manifest {
    /// Reads the manifest. An absent field has the default of Kubernetes.
    pub(super) fn from_guide() -> Self {
        let field = |key| value(line(key)?, key);
        let variable = |name| value(line(name).unwrap(), "value:").unwrap();
        Self {
            replicas: field("replicas:").unwrap().parse().unwrap(),
            parallel: field("podManagementPolicy:") == Some("Parallel"),
            publish_not_ready_addresses: field("publishNotReadyAddresses:") == Some("true"),
            min_ready: seconds(field("minReadySeconds:").unwrap_or("0")),
            grace_period: seconds(field("terminationGracePeriodSeconds:").unwrap_or("30")),
            startup: Probe::read("startupProbe:"),
            readiness: Probe::read("readinessProbe:"),
            liveness: Probe::read("livenessProbe:"),
            min_nodes: variable("name: MIN_NODES").parse().unwrap(),
            stop_delay: seconds(variable("name: STOP_DELAY_SECS")),
        }
    }
}

impl Probe {
    fn read(key: &str) -> Self {
        let field = |name| value(line(key).unwrap(), name);
        Self {
            path: field("path:").unwrap(),
            period: seconds(field("periodSeconds:").unwrap_or("10")),
            failure_threshold: field("failureThreshold:").unwrap_or("3").parse().unwrap(),
        }
    }

    /// Answers as the routes of `examples/server.rs` do.
    pub(super) fn passes(&self, health: &Health) -> bool {
        match self.path {
            "/live" => health.live.ok,
            "/serving" => health.serving.ok,
            "/started" => health.started.ok,
            "/safe-to-restart" => health.safe_to_restart.ok,
            other => panic!("the server has no route {other}"),
        }
    }
}

/// Returns the first line of the manifest that contains `key` and is no comment.
fn line(key: &str) -> Option<&'static str> {
    let yaml = GUIDE.split("```yaml").nth(1).unwrap();
    yaml.lines().find(|line| !line.trim_start().starts_with('#') && line.contains(key))
}

fn value(line: &'static str, key: &str) -> Option<&'static str> {
    line.split_once(key)?.1.split([' ', ',', '"']).find(|word| !word.is_empty())
}

fn seconds(text: &str) -> Duration {
    Duration::from_secs(text.parse().unwrap())
}
