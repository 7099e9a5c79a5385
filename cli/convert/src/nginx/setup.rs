//! Names the certificates and secrets that the specs refer to, and collects the commands that store them.

use std::{cell::RefCell, collections::BTreeSet, path::Path};

use flotilla_spec::{AppName, SECRET_PREFIX};

use super::load::resolve;
use crate::{Command, names::stored_name};

pub(super) struct Setup {
    /// Where relative paths start.
    directory: String,
    commands: RefCell<Vec<Command>>,
    names: RefCell<BTreeSet<AppName>>,
}

impl Setup {
    pub(super) fn new(directory: &str) -> Self {
        Self { directory: directory.to_owned(), commands: RefCell::default(), names: RefCell::default() }
    }

    /// Returns the name of the imported certificate.
    pub(super) fn certificate(&self, label: &str, cert: &str, key: &str) -> String {
        let (cert, key) = (resolve(&self.directory, cert), resolve(&self.directory, key));
        let key = (key != cert).then_some(key);
        self.register(label, &cert, |name| Command::CertImport {
            name: name.to_owned(),
            cert: cert.clone(),
            key: key.clone(),
        })
    }

    /// Returns the reference to the secret with the content of a file.
    pub(super) fn secret(&self, file: &str) -> String {
        let label = Path::new(file).file_stem().unwrap_or_default().to_string_lossy();
        let file = resolve(&self.directory, file);
        let name = self
            .register(&label, &file, |name| Command::SecretPut { name: name.to_owned(), file: file.clone() });
        format!("{SECRET_PREFIX}{name}")
    }

    pub(super) fn finish(self) -> Vec<Command> {
        self.commands.into_inner()
    }

    /// Returns the name under which the same files are registered already, or else registers them.
    fn register(&self, label: &str, file: &str, command: impl Fn(&str) -> Command) -> String {
        let (mut commands, mut names) = (self.commands.borrow_mut(), self.names.borrow_mut());
        for known in commands.iter() {
            let (Command::CertImport { name, .. } | Command::SecretPut { name, .. }) = known;
            if command(name) == *known {
                return name.clone();
            }
        }
        let name = stored_name(label, file, &names);
        commands.push(command(name.as_str()));
        names.insert(name.clone());
        name.to_string()
    }
}
