//! A kernel timer, because Tokio's is too coarse for pacing.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsRawFd, FromRawFd};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::Res;

pub struct Timer(AsyncFd<File>);

impl Timer {
    pub fn new() -> Res<Self> {
        // SAFETY: the descriptor is new, checked, and owned by the file alone
        let file = unsafe {
            let fd = libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_NONBLOCK);
            assert!(fd >= 0);
            File::from_raw_fd(fd)
        };
        #[allow(deprecated)]
        Ok(Self(AsyncFd::new(file)?))
    }

    /// Ticks at the monotonic time `first`, and then every `interval` unless that is 0. Both are in ns.
    pub fn set(&self, first: u64, interval: u64) {
        let [it_value, it_interval] = [first, interval].map(|ns| libc::timespec {
            tv_sec: (ns / 1_000_000_000) as _,
            tv_nsec: (ns % 1_000_000_000) as _,
        });
        let times = libc::itimerspec { it_interval, it_value };
        // SAFETY: reads `times` only
        unsafe {
            libc::timerfd_settime(self.0.as_raw_fd(), libc::TFD_TIMER_ABSTIME, &times, std::ptr::null_mut())
        };
    }

    /// Waits for a tick, and returns the number of ticks since the last call.
    pub async fn ticks(&self) -> Res<u64> {
        let mut ticks = [0; 8];
        self.0.async_io(Interest::READABLE, |mut file| file.read(&mut ticks)).await?;
        Ok(u64::from_ne_bytes(ticks))
    }
}
