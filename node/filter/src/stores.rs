//! The one store of each app, and its transfer to the new process of a hot restart.
//!
//! A transfer is a series of passes: all entries, and then those that have changed. An entry is its app, key and value,
//! each after its length; an empty app ends a pass. No lock is held for more than one entry.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    ops::Bound::{Excluded, Unbounded},
    sync::{Arc, Mutex, Weak},
};

use crate::{
    data::{Entry, lock},
    shared::{Shared, Store},
};

/// The stores of all apps. Each exists while a version of the app's filters or a transfer uses it.
#[derive(Clone, Default)]
pub struct Stores(Arc<Mutex<BTreeMap<Arc<str>, Weak<Store>>>>);

impl Stores {
    /// Returns the state for a new version of an app's filters.
    pub fn open(&self, app: &str) -> Shared {
        let mut stores = lock(&self.0);
        stores.retain(|_, store| store.strong_count() > 0);
        let store = stores.get(app).and_then(Weak::upgrade).unwrap_or_default();
        stores.insert(app.into(), Arc::downgrade(&store));
        Shared { app: app.into(), store, private: Mutex::default() }
    }

    /// Makes the next version of the app start with an empty store.
    pub fn forget(&self, app: &str) {
        lock(&self.0).remove(app);
    }

    /// Returns a function that writes the next pass; `None` if no app has filters. The bytes are secret.
    pub fn exporter<W: Write>(&self, mut out: W) -> Option<impl FnMut() -> io::Result<()> + use<W>> {
        let follow = |(app, store): (&Arc<str>, &Weak<Store>)| {
            let (store, changed) = (store.upgrade()?, Arc::default());
            lock(&store.data).changed = Arc::downgrade(&changed);
            Some((Arc::clone(app), store, changed, Some(Unbounded::<Arc<[u8]>>)))
        };
        let mut stores: Vec<_> = lock(&self.0).iter().filter_map(follow).collect();
        (!stores.is_empty()).then_some(move || {
            for (app, store, changed, cursor) in &mut stores {
                let unsent = std::iter::from_fn(|| {
                    let data = lock(&store.data);
                    let (key, _) = data.entries.range::<Arc<[u8]>, _>((cursor.take()?, Unbounded)).next()?;
                    *cursor = Some(Excluded(Arc::clone(key)));
                    Some(key.to_vec())
                });
                let changed = std::mem::take(&mut *lock(changed));
                for key in unsent.chain(changed) {
                    let value = lock(&store.data).entries.get(&key[..]).map(|entry| entry.value.clone());
                    for field in [app.as_bytes(), &key[..], &value.unwrap_or_default()[..]] {
                        out.write_all(&field.len().to_le_bytes())?;
                        out.write_all(field)?;
                    }
                }
            }
            out.write_all(&0_usize.to_le_bytes())?;
            out.flush()
        })
    }

    /// Returns a function that reads the next pass. A key that this process has written keeps its value, because the old
    /// process has not seen that write.
    pub fn importer<R: Read>(&self, mut input: R) -> impl FnMut() -> io::Result<()> + use<R> {
        let (stores, mut opened) = (self.clone(), BTreeMap::<Vec<u8>, Shared>::new());
        let mut read = move || -> io::Result<Vec<u8>> {
            let mut length = [0; size_of::<usize>()];
            input.read_exact(&mut length)?;
            let mut field = vec![0; usize::from_le_bytes(length)];
            input.read_exact(&mut field).map(|()| field)
        };
        move || {
            while let Some(app) = Some(read()?).filter(|app| !app.is_empty()) {
                let (key, value) = (read()?, read()?);
                let shared =
                    opened.entry(app).or_insert_with_key(|app| stores.open(&String::from_utf8_lossy(app)));
                let mut data = lock(&shared.store.data);
                if data.entries.get(&key[..]).is_none_or(|entry| !entry.is_local) {
                    let entry = Entry { is_local: false, ..data.new_entry(&value) };
                    let _full = data.insert(&key, entry);
                }
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::data::{BYTES_MAX, OVERHEAD_BYTES};
    use crate::shared::Scope::Common;

    #[test]
    fn later_writes_of_the_old_process_arrive_unless_the_new_one_has_written_the_key() {
        let (old_stores, new_stores) = (Stores::default(), Stores::default());
        let (old, (out, input)) = (old_stores.open("web"), UnixStream::pair().unwrap());
        let (mut export, mut import) = (old_stores.exporter(out).unwrap(), new_stores.importer(input));
        let mut write_and_send = |keys: &[&str], value: &[u8]| {
            keys.iter().for_each(|key| old.set(key.as_bytes(), value, 0, Common).unwrap());
            export().and_then(|()| import()).unwrap();
        };
        write_and_send(&["", "a", "b"], b"1");
        let new = new_stores.open("web");
        new.set(b"b", b"2", 0, Common).unwrap();
        write_and_send(&["a", "b", "c"], b"3");
        assert_eq!(["", "a", "b", "c"].map(|key| new.get(key.as_bytes()).unwrap().0).concat(), b"1323");
        new_stores.forget("web");
        assert_eq!(new_stores.open("web").get(b"a"), None);
    }

    #[test]
    fn entries_count_with_their_overhead_and_empty_ones_make_room() {
        let shared = Shared::new("web".into());
        shared.set(b"", &vec![0; BYTES_MAX - 4 * OVERHEAD_BYTES], 0, Common).unwrap();
        for key in 0..=u8::MAX {
            shared.set(&[key], b"1", 0, Common).unwrap();
            shared.set(&[key], b"", 0, Common).unwrap();
            assert!(shared.get(&[key]).is_some());
        }
        assert_eq!([1, 2, 3].map(|key| shared.set(&[key], b"1", 0, Common).is_ok()), [true, true, false]);
    }
}
