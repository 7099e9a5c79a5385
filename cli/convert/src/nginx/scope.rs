//! Looks directives up by nginx's rule of inheritance: the innermost block that has any of a name replaces the others.

use super::syntax::Directive;

/// A block with the blocks around it, outermost first. It is never empty.
#[derive(Clone, Debug)]
pub(super) struct Scope<'a>(Vec<&'a Directive>);

impl<'a> Scope<'a> {
    pub(super) fn new(block: &'a Directive) -> Self {
        Self(vec![block])
    }

    pub(super) fn enter(&self, block: &'a Directive) -> Self {
        Self(self.0.iter().copied().chain([block]).collect())
    }

    pub(super) fn block(&self) -> &'a Directive {
        self.0.last().expect("a scope has a block")
    }

    /// Returns the innermost `location`, or else the innermost block.
    pub(super) fn location(&self) -> &'a Directive {
        self.0.iter().copied().rfind(|block| block.name == "location").unwrap_or(self.block())
    }

    /// Returns the block that has a directive of this scope.
    pub(super) fn parent_of(&self, directive: &Directive) -> &'a Directive {
        let has = |block: &&Directive| block.children().iter().any(|child| std::ptr::eq(child, directive));
        self.0.iter().copied().find(has).unwrap_or(self.block())
    }

    /// Returns the blocks inside `http` or `stream`.
    pub(super) fn inner_blocks(&self) -> impl Iterator<Item = &'a Directive> {
        self.0.iter().copied().skip(1)
    }

    /// Returns the directives of all blocks, including those that an inner block replaces.
    pub(super) fn directives(&self) -> impl Iterator<Item = &'a Directive> {
        self.0.iter().flat_map(|block| block.children())
    }

    /// Returns the directives with that name in the innermost block itself.
    pub(super) fn own(&self, name: &str) -> impl Iterator<Item = &'a Directive> {
        self.block().children().iter().filter(move |directive| directive.name == name)
    }

    /// Returns the directives of the innermost block that has one of the names.
    pub(super) fn all(&self, names: &[&str]) -> Vec<&'a Directive> {
        let named = |block: &&'a Directive| {
            Vec::from_iter(block.children().iter().filter(|child| names.contains(&child.name.as_str())))
        };
        self.0.iter().rev().map(named).find(|found| !found.is_empty()).unwrap_or_default()
    }

    pub(super) fn get(&self, name: &str) -> Option<&'a Directive> {
        self.all(&[name]).pop()
    }

    /// Returns the directive unless it is missing or `off`.
    pub(super) fn enabled(&self, name: &str) -> Option<&'a Directive> {
        self.get(name).filter(|directive| directive.arg(0) != "off")
    }

    pub(super) fn is_off(&self, name: &str) -> bool {
        self.get(name).is_some_and(|directive| directive.arg(0) == "off")
    }

    /// Returns the content handler, such as `proxy_pass`. An `if` inherits it, but a nested location does not.
    pub(super) fn handler(&self) -> Option<&'a Directive> {
        let is_handler = |child: &&Directive| child.name.ends_with("_pass") || child.name == "stub_status";
        [self.block(), self.location()]
            .into_iter()
            .find_map(|block| block.children().iter().rfind(is_handler))
    }
}
