//! Passes the scope's events on to its [`Sockets`](super::Sockets).

use std::sync::{Arc, Weak};

use super::layer::Layer;
use crate::driver::Driver;
use crate::driver::extension::Extension;
use crate::runtime::sync::Mutex;

/// The layers of one scope.
#[derive(Default)]
pub(crate) struct Layers(Mutex<Vec<Weak<Layer>>>);

impl Layers {
    pub(super) fn add(driver: &Driver, layer: &Arc<Layer>) {
        let Some(layers) = driver.extension::<Self>() else { return };
        let mut layers = layers.0.lock();
        layers.retain(|layer| layer.strong_count() > 0);
        layers.push(Arc::downgrade(layer));
    }

    #[cfg(feature = "history")]
    fn running(&self) -> Vec<Arc<Layer>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

impl Extension for Layers {
    #[cfg(feature = "history")]
    fn tick(&self, driver: &Driver) {
        for layer in self.running() {
            super::refusals::handle_tick(&layer, driver);
        }
    }
}
