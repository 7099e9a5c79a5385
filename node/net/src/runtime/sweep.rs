//! A list that a worker thread periodically walks to clean up its items. It may hold tens of thousands, so each walk
//! runs in batches in order not to delay requests.

use std::cell::RefCell;

use tokio::task::yield_now;

/// Number of items that a worker thread visits in a periodic sweep of a long list before it yields to other tasks. One
/// such batch takes a few microseconds.
const BATCH_SIZE: usize = 32;

pub struct SweepList<T>(RefCell<Vec<T>>);

impl<T> Default for SweepList<T> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<T> SweepList<T> {
    pub fn push(&self, item: T) {
        self.0.borrow_mut().push(item);
    }

    /// Visits all items and removes those for which `keep` returns false. Yields to other tasks between batches.
    pub async fn sweep(&self, mut keep: impl FnMut(&T) -> bool) {
        let mut cursor = 0;
        while self.sweep_batch(&mut cursor, &mut keep) {
            yield_now().await;
        }
    }

    /// Runs a worker thread's periodic cleanup of a list in one pass, without yielding to other tasks, and removes the
    /// items for which `keep` returns false.
    pub(crate) fn sweep_now(&self, mut keep: impl FnMut(&T) -> bool) {
        let mut cursor = 0;
        while self.sweep_batch(&mut cursor, &mut keep) {}
    }

    /// Visits the next batch of this list's items, starting at `cursor`, and removes those for which `keep` returns
    /// false. Returns false at the end of the list.
    fn sweep_batch(&self, cursor: &mut usize, keep: &mut impl FnMut(&T) -> bool) -> bool {
        let mut items = self.0.borrow_mut();
        for _ in 0..BATCH_SIZE {
            let Some(item) = items.get(*cursor) else { return false };
            if keep(item) {
                *cursor += 1;
            } else {
                drop(items.swap_remove(*cursor));
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, rc::Rc};

    use tokio::task::LocalSet;

    use super::*;

    #[test]
    fn a_sweep_visits_each_item_once_and_removes_the_rejected_ones() {
        for count in [0, 1, BATCH_SIZE - 1, BATCH_SIZE, BATCH_SIZE + 1, 10 * BATCH_SIZE + 3] {
            let list = SweepList::default();
            (0..count).for_each(|item| list.push(item));
            let mut visits = vec![0; count];
            list.sweep_now(|item| {
                visits[*item] += 1;
                item % 3 > 0
            });
            assert!(visits.iter().all(|times| *times == 1), "{visits:?}");
            let mut left = Vec::new();
            list.sweep_now(|item| {
                left.push(*item);
                true
            });
            left.sort_unstable();
            assert_eq!(left, (0..count).filter(|item| item % 3 > 0).collect::<Vec<_>>());
        }
    }

    #[tokio::test]
    async fn other_tasks_run_during_a_sweep() {
        let list = SweepList::default();
        (0..10 * BATCH_SIZE).for_each(|item| list.push(item));
        let (polls, is_done) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(false)));
        let tasks = LocalSet::new();
        tasks.spawn_local({
            let (polls, is_done) = (Rc::clone(&polls), Rc::clone(&is_done));
            async move {
                while !is_done.get() {
                    polls.set(polls.get() + 1);
                    yield_now().await;
                }
            }
        });
        tasks
            .run_until(async {
                list.sweep(|_| true).await;
                is_done.set(true);
            })
            .await;
        assert!(polls.get() >= 9, "the other task ran {} times", polls.get());
    }
}
