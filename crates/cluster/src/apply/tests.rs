//! Tests that change the model's types through commands.

mod address;
mod rotation;
#[cfg(test)]
mod webhook;
