//! Nothing is left for older nodes.
