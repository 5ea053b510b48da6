//! Captures the warnings of a test.

use std::io;
use std::sync::{Arc, Mutex, Once};

thread_local! {
    static CAPTURED: Arc<Log> = Arc::default();
}

/// Returns the warnings and errors that the calling thread logs. Each test has a thread of its own.
///
/// The subscriber is global and only its output is per thread. With a thread-local subscriber, a test without
/// one could reach a log statement first, and `tracing` would cache that statement as disabled for all
/// threads.
pub(crate) fn logs() -> Arc<Log> {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(tracing::Level::WARN)
            .with_ansi(false)
            .with_writer(|| Capture)
            .finish();
        tracing::subscriber::set_global_default(subscriber).unwrap();
    });
    CAPTURED.with(Arc::clone)
}

#[derive(Default)]
pub(crate) struct Log(Mutex<String>);

impl Log {
    /// The lines that contain all of these strings.
    pub(crate) fn lines(&self, with: &[&str]) -> Vec<String> {
        let text = self.0.lock().unwrap();
        text.lines().filter(|line| with.iter().all(|part| line.contains(part))).map(str::to_owned).collect()
    }
}

/// Appends to the log of the calling thread.
struct Capture;

impl io::Write for Capture {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Fails only while the thread exits.
        let _ = CAPTURED.try_with(|log| log.0.lock().unwrap().push_str(&String::from_utf8_lossy(bytes)));
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
