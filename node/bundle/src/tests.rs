use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileExt as _, symlink},
    path::Path,
};

use flotilla_spec::BundleId;
use proptest::prelude::*;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use super::*;

fn tree<'a>(files: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> TempDir {
    let tree = tempfile::tempdir().unwrap();
    for (name, content) in files {
        fs::create_dir_all(tree.path().join(name).parent().unwrap()).unwrap();
        fs::write(tree.path().join(name), content).unwrap();
    }
    tree
}

fn whole(pack: &Pack) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(pack.id.size).unwrap()];
    pack.read_at(&mut bytes, 0).unwrap();
    bytes
}

fn read(slot: &Slot, path: &str) -> io::Result<Vec<u8>> {
    let bundle = slot.open()?;
    let range = bundle.index.find(path.as_bytes()).unwrap().range;
    let mut content = vec![0; usize::try_from(range.end - range.start).unwrap()];
    bundle.read_at(&mut content, range.start).map(|()| content)
}

fn files() -> impl Strategy<Value = BTreeMap<String, Vec<u8>>> {
    let content = prop_oneof![Just(Vec::new()), prop::collection::vec(any::<u8>(), 0..99)];
    prop::collection::btree_map("(d/|d-/|dd/){0,2}[a-c]{1,2}", content, 1..12)
}

proptest! {
    #[test]
    fn every_file_arrives_in_parts_of_any_size(files in files(), part in 1..300_usize) {
        let (source, data) = (tree(files.iter().map(|(name, content)| (&**name, &**content))), tree([]));
        let pack = Pack::of(source.path()).unwrap();
        let (slot, mut stored) = (Store::at(&data.path().join("bundles")).slot(pack.id), 0);
        while stored < pack.id.size {
            prop_assert!(slot.check().is_err());
            let mut buffer = vec![0; part.min(usize::try_from(pack.id.size - stored).unwrap())];
            pack.read_at(&mut buffer, stored).unwrap();
            let sent_at = stored;
            stored = slot.append(sent_at, &buffer).unwrap();
            prop_assert_eq!(slot.append(sent_at, &buffer).unwrap(), stored, "a repeated part is ignored");
        }
        slot.scrub().unwrap();
        for (name, content) in &files {
            prop_assert_eq!(&read(&slot, name).unwrap(), content);
        }
        let below = files.keys().filter_map(|name| name.strip_prefix("d/")).map(str::as_bytes);
        prop_assert!(pack.index.below(b"d/").eq(below));
        prop_assert_eq!(pack.index.find(b"d"), None);
    }

    #[test]
    fn every_changed_byte_is_noticed_and_no_forged_index_panics(
        files in files(),
        at in any::<prop::sample::Index>(),
        flip in 1..=u8::MAX,
    ) {
        let source = tree(files.iter().map(|(name, content)| (&**name, &**content)));
        let pack = Pack::of(source.path()).unwrap();
        let mut bytes = whole(&pack);
        prop_assert!(Verifier::new(pack.id).push(&[&bytes[..], &[0]].concat()).is_err());
        *at.get_mut(&mut bytes) ^= flip;
        prop_assert!(Verifier::new(pack.id).push(&bytes).is_err());

        let index = Index::length(&bytes).ok().and_then(|length| bytes.get(..length)).unwrap_or_default();
        let mut verifier = Verifier::new(BundleId { digest: Sha256::digest(index).into(), ..pack.id });
        prop_assert!(verifier.push(&bytes).is_err() || verifier.position() == pack.id.size);
    }
}

#[test]
fn the_digest_depends_only_on_the_paths_and_contents_of_visible_files() {
    let (one, other) =
        (tree([("a/b", &b"b"[..]), ("c", b"b")]), tree([("a/b", &b"b"[..]), (".git/c", b"c")]));
    symlink("a/b", other.path().join("c")).unwrap();
    fs::create_dir(other.path().join("empty")).unwrap();
    let id = Pack::of(one.path()).unwrap().id;
    assert_eq!(Pack::of(other.path()).unwrap().id, id);
    // Stored specs name bundles, so the format never changes.
    assert_eq!(id.to_string(), "sha256:270cd9f065dae33f25a2d8da02e4bc4a56ffe09f7b35bdd476a7af6beac46e2b:110");
}

#[test]
fn a_directory_that_cannot_be_a_bundle_is_refused_with_the_reason() {
    type Change = fn(&Path) -> io::Result<()>;
    let cases: [(Change, &str); 5] = [
        (|path| fs::remove_file(path.with_file_name("a")), "has no files"),
        (|path| symlink("../secret", path), "leads out of the directory"),
        (|path| symlink(".", path), "a directory that contains it"),
        (|path| symlink("nothing", path), "No such file"),
        (|path| fs::File::create(path)?.set_len(BundleId::BYTES_MAX), "limits of 250000 files, 4 GiB"),
    ];
    for (change, expected) in cases {
        let source = tree([("dist/a", &b"a"[..]), ("secret", b"")]);
        change(&source.path().join("dist/new")).unwrap();
        let error = Pack::of(&source.path().join("dist")).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_damaged_copy_serves_its_intact_files_until_it_is_replaced() {
    let (source, data) = (tree([("a", &b"one"[..]), ("b", b"two")]), tree([]));
    let pack = Pack::of(source.path()).unwrap();
    Store::at(data.path()).slot(pack.id).append(0, &whole(&pack)).unwrap();
    let path = fs::read_dir(data.path()).unwrap().next().unwrap().unwrap().path();
    fs::File::options().write(true).open(path).unwrap().write_all_at(b"x", pack.id.size - 1).unwrap();
    for _restart in 0..2 {
        let store = Store::at(data.path());
        let slot = store.slot(pack.id);
        assert!(read(&slot, "b").unwrap_err().to_string().contains("\"b\" does not match"));
        assert_eq!(read(&slot, "a").unwrap(), b"one");
        assert_eq!((store.list().unwrap(), slot.stored()), ([(pack.id, false)].into(), 0));
        assert!(slot.check().is_err());
    }
    let slot = Store::at(data.path()).slot(pack.id);
    assert!(slot.append(0, &[0; 20]).is_err());
    slot.append(0, &whole(&pack)).unwrap();
    assert_eq!(read(&slot, "b").unwrap(), b"two");
    assert_eq!(fs::read_dir(data.path()).unwrap().count(), 1);
    slot.delete().unwrap();
    assert_eq!(fs::read_dir(data.path()).unwrap().count(), 0);
}

#[test]
fn only_a_range_whose_pages_are_all_in_memory_is_cached() {
    let (file, hole) = (tempfile::tempfile().unwrap(), 4 << 20);
    file.write_all_at(&[1; 100], 0).unwrap();
    file.write_all_at(&vec![1; WINDOW_BYTES + 9], hole as u64).unwrap();
    let end = hole + WINDOW_BYTES + 9;
    let residency = residency::Residency::of(&file, end as u64).unwrap();
    let cached = [1..100, hole + 9..end, hole - 1..hole + 1, hole..end, end - 1..end + 1]
        .map(|it| residency.is_cached(it));
    assert_eq!(cached, [true, true, false, false, false]);
}

#[test]
fn damage_to_a_verified_copy_is_found_when_it_is_sent() {
    let source = tree([("a", &b"one"[..]), ("b", b"two")]);
    let pack = Pack::of(source.path()).unwrap();
    for offset in [0, pack.id.size - 1] {
        let (data, mut buffer) = (tree([]), whole(&pack));
        let slot = Store::at(data.path()).slot(pack.id);
        slot.append(0, &buffer).unwrap();
        let bundle = slot.open().unwrap();
        bundle.read_at(&mut buffer, 0).unwrap();
        let path = fs::read_dir(data.path()).unwrap().next().unwrap().unwrap().path();
        let (file, before) = (fs::File::options().write(true).open(&path).unwrap(), path.metadata().unwrap());
        file.write_all_at(b"!", offset).unwrap();
        file.set_modified(before.modified().unwrap()).unwrap();
        assert!(bundle.read_at(&mut buffer, 0).is_err() && slot.check().is_err(), "{offset}");
    }
}
