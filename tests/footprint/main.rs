//! Bounds on memory, allocations and instructions. A binary of its own, because it replaces the allocator.

mod instructions;
mod memory;
