//! The systems under test, and the locations of their files.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Error, Result, bail, ensure};

use crate::row::Row;

/// The folder of the peers' scripts and npm packages.
pub const PEERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/peers");
pub const BUN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/peers/node_modules/.bin/bun");

#[derive(PartialEq)]
pub enum System {
    /// A program that takes the variables and routes of `examples/server.rs`.
    Program(PathBuf),
    Bun,
    SocketIo,
    Limit,
}

impl System {
    /// Returns the release build of `examples/server.rs`.
    pub fn example() -> Self {
        let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target");
        let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(default, PathBuf::from);
        Self::Program(target.join("release/examples/server"))
    }

    pub fn serves(&self, row: &Row) -> bool {
        match self {
            Self::Program(_) | Self::Bun => true,
            Self::SocketIo | Self::Limit => !row.is_stored,
        }
    }

    /// Finds a missing build or package before the first measurement.
    pub fn ensure_installed(&self) -> Result<()> {
        match self {
            Self::Program(path) if *self == Self::example() => {
                let build = "cargo build --release --features tcp --example server";
                ensure!(path.is_file(), "there is no program at {}: run `{build}`", path.display());
            }
            Self::Program(path) => ensure!(path.is_file(), "there is no program at {}", path.display()),
            Self::Bun | Self::SocketIo => {
                ensure!(Path::new(BUN).exists(), "{self} is not installed: run `npm ci --prefix {PEERS}`");
            }
            Self::Limit => {}
        }
        Ok(())
    }
}

impl FromStr for System {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self> {
        match name {
            "server" => Ok(Self::example()),
            "bun" => Ok(Self::Bun),
            "socketio" => Ok(Self::SocketIo),
            "limit" => Ok(Self::Limit),
            path if path.contains('/') => Ok(Self::Program(path.into())),
            _ => {
                bail!("unknown system {name:?}: expected server, bun, socketio, limit or a path with a slash")
            }
        }
    }
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Program(_) if *self == Self::example() => f.write_str("server"),
            Self::Program(path) => path.display().fmt(f),
            Self::Bun => f.write_str("bun"),
            Self::SocketIo => f.write_str("socketio"),
            Self::Limit => f.write_str("limit"),
        }
    }
}
