//! Fuzz targets for positions and notices; see [`crate::testing::fuzz`].

mod notice;
mod position;

pub use notice::history_notice;
pub use position::history_position;
