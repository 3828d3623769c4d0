//! Resolves a path to the modules that it passes through, following imports and re-exports.

use super::parse::{ModulePath, Modules};

/// The result of looking up a name.
enum Target {
    Module(ModulePath),
    /// Anything that is not a module of this crate.
    Item,
}

struct Resolver<'a> {
    modules: &'a Modules,
    visited: Vec<ModulePath>,
    /// The lookups in progress. Glob imports can be mutually recursive, and `use name::name` refers to its own name.
    active: Vec<(ModulePath, String)>,
}

/// The first module on a path that is neither `from` nor one of its ancestors.
pub fn dependency(modules: &Modules, from: &[String], path: &[String]) -> Option<ModulePath> {
    let mut resolver = Resolver { modules, visited: Vec::new(), active: Vec::new() };
    resolver.resolve_path(from, path);
    resolver.visited.into_iter().find(|module| !from.starts_with(module))
}

impl Resolver<'_> {
    fn resolve_path(&mut self, from: &[String], path: &[String]) -> Target {
        let mut module = from.to_vec();
        for segment in path {
            match segment.as_str() {
                "crate" => module.clear(),
                "super" => drop(module.pop()),
                "self" => {}
                name => match self.resolve_name(&module, name, true) {
                    Some(Target::Module(next)) => module = next,
                    Some(Target::Item) | None => return Target::Item,
                },
            }
            self.visited.push(module.clone());
        }
        Target::Module(module)
    }

    fn resolve_name(&mut self, module: &[String], name: &str, sees_private: bool) -> Option<Target> {
        let child = [module, &[name.to_owned()]].concat();
        if self.modules.contains_key(&child) {
            return Some(Target::Module(child));
        }

        let lookup = (module.to_vec(), name.to_owned());
        if self.active.contains(&lookup) {
            return None;
        }

        self.active.push(lookup);
        let target = self.resolve_binding(module, name, sees_private);
        self.active.pop();
        target
    }

    fn resolve_binding(&mut self, module: &[String], name: &str, sees_private: bool) -> Option<Target> {
        let visible = self.modules.get(module)?.bindings.iter().filter(|binding| sees_private || binding.is_public);
        if let Some(binding) = visible.clone().find(|binding| binding.name == name) {
            return Some(binding.import.as_ref().map_or(Target::Item, |path| self.resolve_path(module, path)));
        }

        for glob in visible.filter(|binding| binding.name == "*").filter_map(|binding| binding.import.as_ref()) {
            let visited = self.visited.len();
            if let Target::Module(source) = self.resolve_path(module, glob)
                && let Some(target) = self.resolve_name(&source, name, module.starts_with(&source))
            {
                return Some(target);
            }
            self.visited.truncate(visited);
        }
        None
    }
}
