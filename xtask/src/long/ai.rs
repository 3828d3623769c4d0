//! Tests `[ai]` against a real llama.cpp server. The server and a small model are cached in the target directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::cargo::{cargo, run};
use crate::conda;
use crate::test::{ORCA_BINARY_VARIABLE, target};

const MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const MODEL_FILES: [&str; 4] = ["config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors"];

pub fn test(root: &Path) -> Result<()> {
    let output = std::path::absolute(root.join(target(root)))?;
    let cache = output.join("long-ai");
    fs::create_dir_all(&cache).with_context(|| format!("cannot create {}", cache.display()))?;
    let server = install_server(&cache)?;
    let model = download_model(root, &cache)?;

    run(&mut cargo(root, &["build", "--workspace", "--bin", "orca", "--test", "ai"]))?;
    let mut test = cargo(root, &["test", "--workspace", "--test", "ai", "--", "--nocapture"]);
    test.env("ORCA_TEST_LLAMA_SERVER", server).env("ORCA_TEST_LLAMA_MODEL", model);
    run(test.env(ORCA_BINARY_VARIABLE, output.join("debug/orca")))
}

fn install_server(cache: &Path) -> Result<PathBuf> {
    conda::program(&cache.join("llama"), "llama.cpp=9222=cpu*", "llama-server")
}

/// Downloads the model from its publisher and converts it to the format of llama.cpp.
fn download_model(root: &Path, cache: &Path) -> Result<PathBuf> {
    let model = cache.join("model.gguf");
    if model.is_file() {
        return Ok(model);
    }

    let venv = cache.join("venv");
    let source = cache.join("source");
    let partial = cache.join("model.partial");
    run(Command::new("python3").args(["-m", "venv"]).arg(&venv))
        .context("cannot create a Python environment; install python3-venv")?;
    run(Command::new(venv.join("bin/pip")).args(["install", "--quiet", "gguf==0.19.0", "huggingface_hub"]))?;

    run(Command::new(venv.join("bin/hf")).args(["download", MODEL]).args(MODEL_FILES).arg("--local-dir").arg(&source))?;
    let converter = root.join("xtask/src/long/gguf_convert.py");
    run(Command::new(venv.join("bin/python")).arg(converter).arg(&source).arg(&partial))?;

    fs::rename(&partial, &model).with_context(|| format!("cannot create {}", model.display()))?;
    for directory in [venv, source] {
        fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    Ok(model)
}
