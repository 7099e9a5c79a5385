//! TOML values whose keys keep the order in which they were set.

use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Text(String),
    Integer(u64),
    Bool(bool),
    List(Vec<Value>),
    Table(Table),
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) entries: Vec<(String, Value)>,
}

impl Table {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Sets a field by its dotted path, such as `limits.max_body_size`.
    pub(crate) fn set(&mut self, path: &str, value: impl Into<Value>) {
        match path.rsplit_once('.') {
            Some((parent, key)) => self.table(parent).insert(key, value),
            None => self.insert(path, value),
        }
    }

    pub(crate) fn set_if_some(&mut self, path: &str, value: Option<impl Into<Value>>) {
        if let Some(value) = value {
            self.set(path, value);
        }
    }

    pub(crate) fn with(mut self, path: &str, value: impl Into<Value>) -> Self {
        self.set(path, value);
        self
    }

    /// Sets one key, which may be a user's text and contain dots.
    pub(crate) fn insert(&mut self, key: &str, value: impl Into<Value>) {
        *self.slot(key) = value.into();
    }

    /// Appends to the list at a dotted path.
    pub(crate) fn push(&mut self, path: &str, value: impl Into<Value>) {
        let mut items = match self.get(path) {
            Some(Value::List(items)) => items.clone(),
            _ => Vec::new(),
        };
        items.push(value.into());
        self.set(path, Value::List(items));
    }

    /// Returns the table at a dotted path. It is created if the path holds no table.
    pub(crate) fn table(&mut self, path: &str) -> &mut Self {
        path.split('.').fold(self, |table, key| {
            let slot = table.slot(key);
            if !matches!(slot, Value::Table(_)) {
                *slot = Value::Table(Self::new());
            }
            let Value::Table(table) = slot else { unreachable!("the slot was just given a table") };
            table
        })
    }

    pub(crate) fn get(&self, path: &str) -> Option<&Value> {
        let (key, rest) = path.split_once('.').map_or((path, None), |(key, rest)| (key, Some(rest)));
        match (&self.entries.iter().find(|(name, _)| name == key)?.1, rest) {
            (value, None) => Some(value),
            (Value::Table(table), Some(rest)) => table.get(rest),
            (_, Some(_)) => None,
        }
    }

    /// Removes the field at a dotted path, and the tables that become empty.
    pub(crate) fn remove(&mut self, path: &str) -> Option<Value> {
        let (key, rest) = path.split_once('.').map_or((path, None), |(key, rest)| (key, Some(rest)));
        let index = self.entries.iter().position(|(name, _)| name == key)?;
        let Some(rest) = rest else { return Some(self.entries.remove(index).1) };
        let Value::Table(table) = &mut self.entries[index].1 else { return None };
        let removed = table.remove(rest)?;
        if table.is_empty() {
            self.entries.remove(index);
        }
        Some(removed)
    }

    /// Keeps the table at a dotted path from inheriting the other fields of `app`, the app's value there.
    pub(crate) fn decline_inherited(&mut self, path: &str, app: Option<&Value>) {
        let (Some(Value::Table(own)), Some(Value::Table(app))) = (self.get(path), app) else { return };
        let is_off = own.get("enabled") == Some(&false.into());
        let lacking = Vec::from_iter(app.entries.iter().filter(|(key, _)| !is_off && own.get(key).is_none()));
        lacking.into_iter().for_each(|(key, _)| self.table(path).insert(key, false));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn slot(&mut self, key: &str) -> &mut Value {
        let index = self.entries.iter().position(|(name, _)| name == key).unwrap_or_else(|| {
            self.entries.push((key.to_owned(), Value::Bool(false)));
            self.entries.len() - 1
        });
        &mut self.entries[index].1
    }
}

impl Value {
    /// A size in the largest binary unit that divides it.
    pub(crate) fn size(bytes: u64) -> Self {
        let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];
        if bytes == 0 { "0".into() } else { in_largest_unit(bytes, &units) }
    }
}

impl From<Duration> for Value {
    fn from(duration: Duration) -> Self {
        let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")];
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        if millis == 0 { "0s".into() } else { in_largest_unit(millis, &units) }
    }
}

fn in_largest_unit(amount: u64, units: &[(u64, &str)]) -> Value {
    let (size, unit) =
        units.iter().find(|(size, _)| amount.is_multiple_of(*size)).expect("the last unit is 1");
    format!("{}{unit}", amount / size).into()
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Self::Integer(number)
    }
}

impl From<u16> for Value {
    fn from(number: u16) -> Self {
        Self::Integer(number.into())
    }
}

impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<Table> for Value {
    fn from(table: Table) -> Self {
        Self::Table(table)
    }
}

impl<T: Into<Self>> From<Vec<T>> for Value {
    fn from(items: Vec<T>) -> Self {
        Self::List(items.into_iter().map(Into::into).collect())
    }
}
