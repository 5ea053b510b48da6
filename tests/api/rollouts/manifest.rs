//! The values of the manifests in `examples/kubernetes`.

use std::time::Duration;

use muster_router::Health;

const STATEFUL_SET: Yaml = Yaml(include_str!("../../../examples/kubernetes/statefulset.yaml"));
const DEPLOYMENT: Yaml = Yaml(include_str!("../../../examples/kubernetes/deployment.yaml"));

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Controller {
    StatefulSet { parallel: bool },
    Deployment { max_surge: usize, max_unavailable: usize },
}

#[derive(Clone)]
pub(super) struct Manifest {
    pub(super) replicas: usize,
    pub(super) controller: Controller,
    pub(super) publish_not_ready_addresses: bool,
    pub(super) min_ready: Duration,
    pub(super) grace_period: Duration,
    pub(super) startup: Probe,
    pub(super) readiness: Probe,
    pub(super) liveness: Probe,
    pub(super) stop_delay: Duration,
}

#[derive(Clone)]
pub(super) struct Probe {
    pub(super) path: &'static str,
    pub(super) period: Duration,
    pub(super) failure_threshold: u32,
}

impl Manifest {
    pub(super) fn stateful_set() -> Self {
        Self::read(STATEFUL_SET)
    }

    pub(super) fn deployment() -> Self {
        Self::read(DEPLOYMENT)
    }

    /// Reads a manifest. An absent field has the default of Kubernetes, unless that is a percentage.
    fn read(yaml: Yaml) -> Self {
        let field = |key| value(yaml.line(key)?, key);
        let variable = |name| value(yaml.line(name).unwrap(), "value:").unwrap();
        let controller = if yaml.line("kind: Deployment").is_some() {
            Controller::Deployment {
                max_surge: field("maxSurge:").unwrap().parse().unwrap(),
                max_unavailable: value(yaml.line("rollingUpdate:").unwrap(), "maxUnavailable:")
                    .unwrap()
                    .parse()
                    .unwrap(),
            }
        } else {
            Controller::StatefulSet { parallel: field("podManagementPolicy:") == Some("Parallel") }
        };
        Self {
            replicas: field("replicas:").unwrap().parse().unwrap(),
            controller,
            publish_not_ready_addresses: field("publishNotReadyAddresses:") == Some("true"),
            min_ready: seconds(field("minReadySeconds:").unwrap_or("0")),
            grace_period: seconds(field("terminationGracePeriodSeconds:").unwrap_or("30")),
            startup: Probe::read(yaml, "startupProbe:"),
            readiness: Probe::read(yaml, "readinessProbe:"),
            liveness: Probe::read(yaml, "livenessProbe:"),
            stop_delay: seconds(variable("name: STOP_DELAY_SECS")),
        }
    }
}

impl Probe {
    fn read(yaml: Yaml, key: &str) -> Self {
        let field = |name| value(yaml.line(key).unwrap(), name);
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

#[derive(Clone, Copy)]
struct Yaml(&'static str);

impl Yaml {
    /// Returns the first line that contains `key` and is not a comment.
    fn line(self, key: &str) -> Option<&'static str> {
        self.0.lines().find(|line| !line.trim_start().starts_with('#') && line.contains(key))
    }
}

fn value(line: &'static str, key: &str) -> Option<&'static str> {
    line.split_once(key)?.1.split([' ', ',', '"']).find(|word| !word.is_empty())
}

fn seconds(text: &str) -> Duration {
    Duration::from_secs(text.parse().unwrap())
}
