//! Runs the checks of the chat, game, owners and regions examples, and tests the Phoenix server and the chat page.

mod browser;
mod chat_check;
mod chat_page;
#[cfg(feature = "dashboard")]
mod dashboard;
mod game;
mod oracle;
mod owners;
mod phoenix;
mod regions;

// The examples' modules refer to each other from the crate root, as in their own `main.rs`.
#[allow(dead_code, reason = "parts are used only by the example's `main`")]
#[path = "../../examples/chat/check/mod.rs"]
mod check;
#[path = "../../examples/chat/cli.rs"]
mod cli;
#[path = "../../examples/support/ledger.rs"]
mod ledger;
#[allow(dead_code, reason = "parts are used only by the example's `main`")]
#[path = "../../examples/chat/server/mod.rs"]
mod server;
