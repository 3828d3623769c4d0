//! Reads `extends`, with which a service file defines another environment of a project, such as staging. The file that
//! it names is its *base*, and may have a base itself. A file and its bases are the *layers* of one project.
//!
//! [`read_bases`] follows the chain. The trees of the layers are then [merged](merge), and their [`paths`] are made
//! relative to the first file, so the readers see one ordinary file. [`isolation`] keeps the result apart from the
//! projects of its bases, and the cluster does that for the [`secrets`] that it inherits.

pub(super) mod isolation;
mod merge;
mod paths;
mod references;
pub(super) mod secrets;

use std::path::{Path, PathBuf};

use ::toml::Spanned;
use ::toml::de::DeValue;
use orca_model::expansion::Budget;
use orca_model::id::Label;

use super::budget::limit_problem;
use super::position::Positions;
use super::problem::{Kind, Problem, printable};
use super::{FILE_BYTES_MAX, FileReadError, SourceFile, syntax};

/// The longest chain of bases. Each one is also read as a project of its own, so the work grows with the square.
pub const BASES_MAX: usize = 4;

pub(super) const KEY: &str = "extends";
const EXAMPLE: &str = "name a service file, relative to this one: `extends = \"../shop/service.toml\"`";

/// Reads the base that a file names, and returns it with the default name of its project.
pub type BaseReader<'a> = &'a dyn Fn(&SourceFile, &str) -> Result<(SourceFile, Label), FileReadError>;

/// A file that a service file extends, directly or through other bases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Base {
    pub file: SourceFile,
    /// The name of the project that it defines.
    pub project: Label,
    /// Its directory, relative to that of the file that names it.
    directory: PathBuf,
}

/// A service file or one of its bases.
pub(super) struct Layer<'a> {
    pub file: &'a SourceFile,
    /// Relative to the directory of the service file.
    pub directory: PathBuf,
}

/// A file, followed by its bases.
pub(super) fn layers<'a>(file: &'a SourceFile, bases: &'a [Base]) -> Vec<Layer<'a>> {
    let mut layers = vec![Layer { file, directory: PathBuf::new() }];
    for (index, base) in bases.iter().enumerate() {
        layers.push(Layer { file: &base.file, directory: layers[index].directory.join(&base.directory) });
    }
    layers
}

/// Adds the bases of a file to `bases`, nearest first, with the default names of their projects. After an error,
/// `bases` has the files that the problems refer to.
pub(super) fn read_bases(
    file: &SourceFile,
    read_base: BaseReader<'_>,
    budget: &Budget,
    bases: &mut Vec<Base>,
) -> Result<(), Vec<Problem>> {
    loop {
        let layers = layers(file, bases);
        let last = layers[bases.len()].file;
        let Some(value) = find_base_path(last, !bases.is_empty())? else { return Ok(()) };
        let refuse = |kind, message: &str, hint| {
            Err(vec![Positions::new([last]).problem(value.span(), kind, message, Some(hint))])
        };

        let path = value.get_ref();
        let (base, project) = match read_base(last, path) {
            Ok(base) => base,
            Err(FileReadError::NoDirectory) => {
                let hint = "deploy it with `orca deploy` or a Git push, or send the output of `orca export PROJECT/`";
                return refuse(Kind::Unsupported, "`extends` needs other files, but only this one was sent", hint);
            }
            Err(error) => return refuse(Kind::Value, &format!("`{path}` cannot be read: {error}"), EXAMPLE),
        };

        if budget.charge(base.text.len()).is_err() {
            return Err(vec![limit_problem(file)]);
        }
        if let Some(first) = layers.iter().position(|layer| layer.file.name == base.name) {
            let names: Vec<&str> = layers[first..].iter().map(|layer| layer.file.name.as_str()).collect();
            let message = format!("`extends` forms a cycle: {} -> {}", names.join(" -> "), base.name);
            return refuse(Kind::Conflict, &message, "remove `extends` from the file that has the common services");
        }
        if bases.len() == BASES_MAX {
            let message = format!("a chain of `extends` can have at most {BASES_MAX} bases");
            return refuse(Kind::Size, &message, "extend the file that has the common services directly");
        }
        // All layers are in memory at once, and a tree is many times larger than its text.
        if layers.iter().map(|layer| layer.file.text.len()).sum::<usize>() + base.text.len() > FILE_BYTES_MAX {
            let message = format!("a file and its bases can have at most {FILE_BYTES_MAX} bytes in total");
            return refuse(Kind::Size, &message, "move large values into the image or a volume");
        }

        let directory = Path::new(path).parent().unwrap_or(Path::new("")).to_owned();
        bases.push(Base { file: base, project, directory });
    }
}

/// The value of `extends`. A layer with a syntax error is refused, because merging its incomplete tree would cause
/// further errors in the other files.
fn find_base_path(file: &SourceFile, is_base: bool) -> Result<Option<Spanned<String>>, Vec<Problem>> {
    let (root, syntax_errors) = syntax::parse(file).map_err(|problem| vec![problem])?;
    let value = root.get(KEY);
    if !syntax_errors.is_empty() && (is_base || value.is_some()) {
        return Err(syntax_errors.into_values().collect());
    }

    let Some(value) = value else { return Ok(None) };
    match value.get_ref().as_str().filter(|path| !path.is_empty()) {
        Some(path) => Ok(Some(Spanned::new(value.span(), path.to_owned()))),
        None => {
            let message = "`extends` must be the path of one file";
            Err(vec![Positions::new([file]).problem(value.span(), Kind::Type, message, Some(EXAMPLE))])
        }
    }
}

/// Combines the trees of the layers into one. Also returns the problems of `omit`.
pub(super) fn combine<'i>(
    mut trees: Vec<DeValue<'i>>,
    layers: &[Layer<'_>],
    positions: &Positions<'_>,
) -> (DeValue<'i>, Vec<Problem>) {
    let mut root = trees.pop().expect("there is at least one layer");
    let mut problems = Vec::new();
    merge::refuse_omit(&mut root, positions, &mut problems);

    while let Some(tree) = trees.pop() {
        merge::files(&mut root, tree, positions, &mut problems);
    }
    if let DeValue::Table(root) = &mut root
        && layers.len() > 1
    {
        for service in merge::services(root) {
            isolation::remove_inherited_routes(service);
            paths::rebase(service, layers);
        }
    }
    (root, problems)
}

/// Names the extending file in each problem of a base, because the base may be valid on its own. A problem that several
/// projects have is listed once. Each problem comes with the file of its project.
pub(super) fn attribute_problems(problems: &[(Problem, &SourceFile)]) -> Vec<Problem> {
    let is_own = |(problem, file): &(Problem, &SourceFile)| problem.file == file.name;

    let mut attributed = Vec::new();
    for (index, entry @ (problem, file)) in problems.iter().enumerate() {
        let is_listed = |(position, other): (usize, &(Problem, &SourceFile))| {
            other.0 == *problem && (position < index || is_own(other))
        };
        if is_own(entry) {
            attributed.push(problem.clone());
        } else if !problems.iter().enumerate().any(is_listed) {
            let message = format!("{} (inherited by {})", problem.message, printable(&file.name));
            attributed.push(Problem { message, ..problem.clone() });
        }
    }
    attributed
}
