//! The command line.

use std::ffi::OsString;
use std::ops::RangeInclusive;

use anyhow::{Context, Result, bail};
use lexopt::prelude::{Long, Short, Value, ValueExt};

use crate::row::{ROWS, Row};
use crate::system::System;

pub const USAGE: &str = "\
Usage: edge [--rows NAMES] [--rounds N] [--secs N] [SYSTEM...]

A SYSTEM is `server` (the release build of examples/server.rs), `bun`, `socketio`, `limit`, or a path with a slash
to a program that takes the variables and routes of examples/server.rs. The default is the first four.

  --rows NAMES   some of chat,cursors,stream,burst,history (all)
  --rounds N     measurements of each system in each row, from 1 to 100 (3)
  --secs N       measured seconds in each round, from 1 to 60 (3)
";

pub enum Command {
    Help,
    /// The benchmark starts itself with this command for the system `limit`.
    ServeLimit {
        port: u16,
    },
    Compare(Options),
}

pub struct Options {
    pub systems: Vec<System>,
    pub rows: Vec<Row>,
    pub rounds: usize,
    pub seconds: usize,
}

impl Command {
    pub fn parse(arguments: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self> {
        let mut options = Options { systems: Vec::new(), rows: ROWS.to_vec(), rounds: 3, seconds: 3 };
        let mut parser = lexopt::Parser::from_args(arguments);
        while let Some(argument) = parser.next()? {
            match argument {
                Short('h') | Long("help") => return Ok(Self::Help),
                Long("serve-limit") => return Ok(Self::ServeLimit { port: parser.value()?.parse()? }),
                Long("rows") => options.rows = rows(&parser.value()?.string()?)?,
                Long("rounds") => options.rounds = number("--rounds", &parser.value()?.string()?, 1..=100)?,
                Long("secs") => options.seconds = number("--secs", &parser.value()?.string()?, 1..=60)?,
                Value(name) => options.systems.push(name.string()?.parse()?),
                _ => bail!("{}; see --help", argument.unexpected()),
            }
        }
        if options.systems.is_empty() {
            options.systems = vec![System::example(), System::Bun, System::SocketIo, System::Limit];
        }
        let is_served = |row| options.systems.iter().any(|system| system.serves(row));
        if !options.rows.iter().any(is_served) {
            bail!("nothing to measure: `socketio` and `limit` have no history");
        }
        Ok(Self::Compare(options))
    }
}

fn rows(names: &str) -> Result<Vec<Row>> {
    let find = |name| {
        let row = ROWS.into_iter().find(|row| row.name == name);
        row.with_context(|| format!("--rows has {name:?}: expected {}", ROWS.map(|row| row.name).join(", ")))
    };
    names.split(',').map(find).collect()
}

fn number(option: &str, text: &str, range: RangeInclusive<usize>) -> Result<usize> {
    match text.parse() {
        Ok(number) if range.contains(&number) => Ok(number),
        _ => bail!("{option} is {text:?}: expected a whole number from {} to {}", range.start(), range.end()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_arguments_are_named() {
        let cases = [
            ("--rounds 0", "--rounds is \"0\""),
            ("--secs 0.5", "--secs is \"0.5\""),
            ("--rows chat,chta", "--rows has \"chta\""),
            ("--round 1", "'--round'"),
            ("deno", "unknown system \"deno\""),
            ("--rows history limit", "nothing to measure"),
        ];
        for (arguments, expected) in cases {
            let error = Command::parse(arguments.split(' ')).err().unwrap().to_string();
            assert!(error.contains(expected), "{arguments}: {error}");
        }
    }
}
