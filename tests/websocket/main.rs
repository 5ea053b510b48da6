//! The WebSocket layer.
