//! Formats the medians as a Markdown table.

use crate::load::Sample;
use crate::row::Row;
use crate::system::System;

pub const HEADER: &str = "\
| row | system | CPU per delivery, µs | x Bun | p50, ms | p99, ms | x Bun | memory per client, KiB | x Bun |
|---|---|--:|--:|--:|--:|--:|--:|--:|";

/// The results of one system in one row.
pub struct Line<'a> {
    pub system: &'a System,
    /// One sample for each round, or `None` if any round has failed.
    pub samples: Option<Vec<Sample>>,
}

impl Line<'_> {
    fn medians(&self) -> Option<Sample> {
        let samples = self.samples.as_ref()?;
        let median_of = |field: fn(&Sample) -> f64| median(samples.iter().map(field).collect());
        Some(Sample {
            cpu_us: median_of(|sample| sample.cpu_us),
            p50_ms: median_of(|sample| sample.p50_ms),
            p99_ms: median_of(|sample| sample.p99_ms),
            client_kib: median_of(|sample| sample.client_kib),
        })
    }
}

pub fn format_row(row: &Row, lines: &[Line<'_>]) -> String {
    let bun = lines.iter().find(|line| *line.system == System::Bun).and_then(Line::medians);
    let mut text = String::new();
    for line in lines {
        let cells = match line.medians() {
            Some(medians) => cells(&medians, bun.as_ref()),
            None => "failed | | | | | |".to_owned(),
        };
        text += &format!("| `{}` | `{}` | {cells} |\n", row.name, line.system);
    }
    text
}

fn cells(medians: &Sample, bun: Option<&Sample>) -> String {
    let ratio = |field: fn(&Sample) -> f64| match bun {
        Some(bun) if field(bun) > 0.0 => format!("{:.2}", field(medians) / field(bun)),
        _ => "-".to_owned(),
    };
    let cells = [
        format!("{:.2}", medians.cpu_us),
        ratio(|sample| sample.cpu_us),
        format!("{:.1}", medians.p50_ms),
        format!("{:.1}", medians.p99_ms),
        ratio(|sample| sample.p99_ms),
        format!("{:.1}", medians.client_kib),
        ratio(|sample| sample.client_kib),
    ];
    cells.join(" | ")
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let lower = values[(values.len() - 1) / 2];
    let upper = values[values.len() / 2];
    lower.midpoint(upper)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::ROWS;

    fn line<'a>(system: &'a System, values: &[f64]) -> Line<'a> {
        let sample = |&value| Sample { cpu_us: value, p50_ms: 1.0, p99_ms: value + 4.0, client_kib: 5.0 };
        Line { system, samples: Some(values.iter().map(sample).collect()) }
    }

    #[test]
    fn lines_have_medians_and_their_ratios_to_bun() {
        let lines = [
            line(&System::Limit, &[90.0, 1.0, 2.0]),
            line(&System::Bun, &[5.0, 3.0]),
            Line { system: &System::SocketIo, samples: None },
        ];
        let expected = "\
            | `chat` | `limit` | 2.00 | 0.50 | 1.0 | 6.0 | 0.75 | 5.0 | 1.00 |\n\
            | `chat` | `bun` | 4.00 | 1.00 | 1.0 | 8.0 | 1.00 | 5.0 | 1.00 |\n\
            | `chat` | `socketio` | failed | | | | | | |\n";
        assert_eq!(format_row(&ROWS[0], &lines), expected);
    }
}
