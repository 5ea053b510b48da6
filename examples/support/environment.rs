//! The settings of an example server, from environment variables. Every error names its variable.
#![allow(dead_code, reason = "each example uses a part")]

use std::env::{VarError, var};
use std::error::Error;
use std::fmt::Display;
use std::process::ExitCode;
use std::str::FromStr;

pub(crate) type Failure = Box<dyn Error + Send + Sync>;

/// Returns a variable's text, or `None` if it is not set.
pub(crate) fn optional(name: &str) -> Result<Option<String>, String> {
    match var(name) {
        Ok(text) => Ok(Some(text)),
        Err(VarError::NotPresent) => Ok(None),
        Err(VarError::NotUnicode(text)) => Err(format!("{name} is {text:?}: it is not UTF-8")),
    }
}

/// Returns the text of a variable that has no default.
pub(crate) fn required(name: &str) -> Result<String, String> {
    optional(name)?.ok_or_else(|| format!("{name} is not set"))
}

/// Parses a variable without the whitespace around it, or `default` if it is not set.
pub(crate) fn setting<T: FromStr<Err: Display>>(name: &str, default: &str) -> Result<T, String> {
    let text = optional(name)?;
    let text = text.as_deref().unwrap_or(default);
    text.trim().parse().map_err(|error| format!("{name} is {text:?}: {error}"))
}

/// Prints the error of a server, if it has failed. Returning the error from `main` would print its `Debug` form.
pub(crate) fn exit_code(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", describe(&*error));
            ExitCode::FAILURE
        }
    }
}

/// Returns the message of `error`, followed by those of its causes that it does not include.
pub(crate) fn describe(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let message = cause.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        source = cause.source();
    }
    text
}
