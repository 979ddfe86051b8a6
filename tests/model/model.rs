//! Model checks of promotion, fencing, failover and failback. docs/testing.md describes the models.
//!
//! Each model is checked twice: with all of its safety rules, where every property must hold, and
//! once without each rule, where the checker must find a counterexample.

mod check;
mod confirmation;
mod failback;
mod members;
mod promotion;
mod reports;
mod switchover;
mod tiebreaker;
