//! Resolves the relative paths in `node.toml` against the directory of that file.

use std::path::{Path, PathBuf};

use flotilla_raft_store::Store;

use super::ConfigFile;

/// The directories whose entries, such as `/dev/stdin`, name an open file descriptor rather than the location of a
/// file.
const DESCRIPTOR_DIRECTORIES: [&str; 3] = ["/dev", "/dev/fd", "/proc/self/fd"];

impl ConfigFile {
    /// Resolves the relative paths in the node config against the directory of `file`, the config file from which it
    /// was read. Fails if a path exists only in the working directory.
    pub(super) fn with_paths_relative_to(mut self, file: &Path) -> Result<Self, String> {
        let is_location =
            |base: &&Path| !DESCRIPTOR_DIRECTORIES.iter().any(|other| Path::new(other) == *base);
        let Some(base) = file.parent().filter(is_location) else { return Ok(self) };
        if let Some(path) = &mut self.data_dir {
            *path =
                resolve(base, path, |dir| !matches!(Store::read_identity(dir), Ok(None)) && dir.is_dir())?;
        }
        let mut paths = vec![
            &mut self.join.token_file,
            &mut self.certificates.directory,
            &mut self.probes.commands,
            &mut self.log.directory,
            &mut self.otlp.ca,
            &mut self.kubernetes.kubeconfig,
            &mut self.consul.token_file,
            &mut self.consul.ca,
            &mut self.consul.certificate,
            &mut self.consul.key,
        ];
        paths.extend(self.admin.oidc.as_mut().map(|oidc| &mut oidc.ca));
        paths.extend(self.regions.values_mut().flat_map(|region| [&mut region.token_file, &mut region.ca]));
        // A program name without a slash is looked up in `PATH`.
        let program =
            self.certificates.dns_command.as_mut().filter(|program| program.components().count() > 1);
        for path in paths.into_iter().flatten().chain(program) {
            *path = resolve(base, path, Path::exists)?;
        }
        Ok(self)
    }
}

/// Resolves a path from the config file against the directory `base`. A path that exists only in the working directory
/// is an error, because the node would otherwise start without its data or its certificates.
fn resolve(base: &Path, path: &Path, exists: impl Fn(&Path) -> bool) -> Result<PathBuf, String> {
    let beside_file = base.join(path);
    if exists(path) && !exists(&beside_file) {
        let (path, expected) = (path.display(), beside_file.display());
        return Err(format!(
            "`{path}` is in the working directory, but relative paths start at this file: move it to {expected}, \
             or write its absolute path"
        ));
    }
    Ok(beside_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_paths_start_at_the_file_and_program_names_are_kept() {
        let text = "data_dir = \"data\"\njoin.token_file = \"join.token\"\nlog.directory = \"/var/log\"\n\
                    certificates.dns_command = \"dns\"";
        let read = |file: &str| {
            toml::from_str::<ConfigFile>(text).unwrap().with_paths_relative_to(Path::new(file)).unwrap()
        };
        let file = read("/conf/node.toml");
        let paths = [file.data_dir, file.join.token_file, file.log.directory, file.certificates.dns_command];
        let expected = ["/conf/data", "/conf/join.token", "/var/log", "dns"];
        assert_eq!(paths.map(Option::unwrap), expected.map(PathBuf::from));
        assert_eq!(read("/dev/stdin").data_dir(), Path::new("data"));
    }

    #[test]
    fn a_path_that_exists_only_in_the_working_directory_is_an_error() {
        let check = |existing: &[&str]| {
            let exists = |path: &Path| existing.iter().any(|existing| Path::new(existing) == path);
            resolve(Path::new("/conf"), Path::new("data"), exists)
        };
        for existing in [&["data", "/conf/data"][..], &["/conf/data"], &[]] {
            assert_eq!(check(existing).unwrap(), Path::new("/conf/data"));
        }
        let error = check(&["data"]).unwrap_err();
        assert!(
            error.starts_with("`data` is in the working directory") && error.contains("/conf/data"),
            "{error}"
        );
    }
}
