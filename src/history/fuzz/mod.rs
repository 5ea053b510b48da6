//! Fuzz targets for positions, notices and queries; see [`crate::testing::fuzz`].

mod notice;
mod position;
mod query;

pub use notice::history_notice;
pub use position::history_position;
pub use query::history_query;
