//! Tests of the queue's decisions, on a model of a cluster that carries plans out.

mod cluster;
mod examples;
mod properties;
