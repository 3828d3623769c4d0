//! Measures the machine code of a binary, and shows which functions it consists of.
//!
//! The compiler generates a generic function once for each combination of types. These copies have the same name in the
//! symbol table, so grouping by name shows what is generated most often.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use object::{Object as _, ObjectSection as _, ObjectSymbol as _, SectionKind, SymbolKind};

use crate::cargo::{cargo, run};
use crate::test;

/// The number of rows in each table.
const ROWS: usize = 25;

#[derive(Debug, Default)]
pub struct MachineCode {
    pub bytes: u64,
    by_module: HashMap<String, Functions>,
    by_name: HashMap<String, Functions>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Functions {
    bytes: u64,
    count: u64,
}

pub fn show(root: &Path, binary: Option<PathBuf>) -> Result<()> {
    if binary.is_none() {
        // Selecting a test gives the dependencies the features that they have in the test build.
        run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", "workflow_tasks"]))?;
    }

    let code = MachineCode::read(&binary.unwrap_or_else(|| test::orca_binary(root)))?;
    Ok(io::stdout().write_all(code.report().as_bytes())?)
}

impl MachineCode {
    pub fn read(binary: &Path) -> Result<MachineCode> {
        let contents = fs::read(binary).with_context(|| format!("cannot read {}", binary.display()))?;
        let file = object::File::parse(&*contents).with_context(|| format!("cannot parse {}", binary.display()))?;

        let sections = file.sections().filter(|section| section.kind() == SectionKind::Text);
        let mut code = MachineCode { bytes: sections.map(|section| section.size()).sum(), ..MachineCode::default() };
        for symbol in file.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text) {
            // The alternate format omits the hash that distinguishes the copies.
            let name = format!("{:#}", rustc_demangle::demangle(symbol.name()?));
            code.by_module.entry(module(&name).to_owned()).or_default().add(symbol.size());
            code.by_name.entry(name).or_default().add(symbol.size());
        }
        Ok(code)
    }

    pub fn report(&self) -> String {
        let modules = largest(&self.by_module);
        let functions = largest(&self.by_name);
        format!("{} bytes of machine code\n\nLargest modules:\n{modules}\nLargest functions:\n{functions}", self.bytes)
    }
}

impl Functions {
    fn add(&mut self, bytes: u64) {
        self.bytes += bytes;
        self.count += 1;
    }
}

/// The crate of a function, and also its top-level module if the crate is part of the standard library.
fn module(function: &str) -> &str {
    let path = function.trim_start_matches(['<', '&']).trim_start_matches("mut ");
    let depth = if ["core::", "alloc::", "std::"].iter().any(|prefix| path.starts_with(prefix)) { 2 } else { 1 };
    let module = path.match_indices("::").nth(depth - 1).map(|(end, _)| &path[..end]);
    // C functions and the implementations for a primitive type or a type parameter start with no path.
    module.filter(|module| !module.contains([' ', '<'])).unwrap_or("(other)")
}

fn largest(groups: &HashMap<String, Functions>) -> String {
    let mut rows: Vec<_> = groups.iter().collect();
    rows.sort_by_key(|(name, functions)| (Reverse(functions.bytes), *name));

    let mut table = format!("{:>9} {:>9}\n", "kB", "functions");
    for (name, Functions { bytes, count }) in rows.into_iter().take(ROWS) {
        table += &format!("{:>9} {count:>9}  {name}\n", bytes / 1000);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_is_attributed_to_its_crate_or_to_its_module_of_the_standard_library() {
        assert_eq!(module("orca_model::spec::check"), "orca_model");
        assert_eq!(
            module("<&mut serde_json::de::Deserializer<R> as serde::Deserializer>::deserialize_any"),
            "serde_json"
        );
        assert_eq!(module("<alloc::vec::Vec<T> as core::clone::Clone>::clone"), "alloc::vec");
        assert_eq!(module("<T as core::convert::Into<U>>::into"), "(other)");
        assert_eq!(module("ZSTD_compress"), "(other)");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_functions_of_a_real_binary_add_up_to_most_of_its_machine_code() {
        let code = MachineCode::read(&std::env::current_exe().unwrap()).unwrap();

        let own = code.by_module["xtask"];
        let all: u64 = code.by_module.values().map(|functions| functions.bytes).sum();
        assert!(own.count > 100 && own.bytes < code.bytes && all > code.bytes / 2, "{}", code.report());
    }
}
