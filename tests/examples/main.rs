//! The examples' own checks, and the chat page in a browser.

mod chat_check;
mod chat_page;
mod regions;
