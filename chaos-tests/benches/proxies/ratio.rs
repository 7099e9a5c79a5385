//! The figures of all rounds, as a table and as ratios that can be kept and compared.

use std::{collections::BTreeMap, fs, path::Path};

use flotilla_chaos_tests::estimate::Estimate;

use crate::row::{Measurement, Row};

/// By how much a ratio may exceed its baseline, beyond what chance explains.
const TOLERANCE: f64 = 1.05;

/// Per row and peer one figure a round; the first peer is us.
pub(crate) struct Results {
    proxies: Vec<&'static str>,
    by_row: BTreeMap<String, Vec<Vec<f64>>>,
    pub(crate) failed: u64,
}

impl Results {
    pub(crate) fn new(proxies: Vec<&'static str>) -> Results {
        Results { proxies, by_row: BTreeMap::new(), failed: 0 }
    }

    pub(crate) fn record(&mut self, proxy: usize, row: &Row, measurement: &Measurement) {
        for (suffix, sample) in &measurement.values {
            let row = self.by_row.entry(format!("{}{suffix}", row.name));
            row.or_insert_with(|| vec![Vec::new(); self.proxies.len()])[proxy].push(*sample);
        }
        if proxy == 0 {
            self.failed += measurement.failed;
        }
        if measurement.failed > 0 {
            println!("{} {}: {measurement}", self.proxies[proxy], row.name);
        }
    }

    pub(crate) fn merge(&mut self, other: Results) {
        self.failed += other.failed;
        for (row, proxies) in other.by_row {
            let mine = self.by_row.entry(row).or_insert_with(|| vec![Vec::new(); proxies.len()]);
            mine.iter_mut().zip(proxies).for_each(|(mine, more)| mine.extend(more));
        }
    }

    /// Medians in Markdown, the best in bold, and behind each peer ours divided by its.
    pub(crate) fn print(&self, rows: &[&Row]) {
        let headings = self.proxies.iter().map(|proxy| format!(" {proxy} |")).collect::<String>();
        let ratios = self.proxies[1..].iter().map(|proxy| format!(" ours / {proxy} |")).collect::<String>();
        println!("| row | work |{headings}{ratios}");
        println!("|{}", "---|".repeat(2 * self.proxies.len() + 1));
        for row in rows {
            let named = self.by_row.iter().filter(|(name, _)| name.split(' ').next() == Some(row.name));
            for (name, proxies) in named {
                let medians: Vec<f64> = proxies.iter().map(|samples| median(samples)).collect();
                let best = medians.iter().copied().fold(f64::MAX, f64::min);
                let digits = row.digits();
                let cells = medians.iter().map(|median| {
                    let bold = if *median <= best { "**" } else { "" };
                    format!(" {bold}{median:.digits$}{bold} |")
                });
                let suffix = name.strip_prefix(row.name).unwrap_or_default();
                let unit = if suffix.is_empty() { "" } else { ", µs" };
                let cells = cells.collect::<String>();
                let ratios = (1..proxies.len()).map(|proxy| format!(" {} |", self.ratio_to(name, proxy)));
                println!(
                    "| {name} | {}{suffix}{unit} |{cells}{}",
                    row.description,
                    ratios.collect::<String>()
                );
            }
        }
    }

    /// `row/peer`.
    pub(crate) fn ratio(&self, name: &str) -> Option<Estimate> {
        let (row, proxy) = name.split_once('/')?;
        let proxy = self.proxies.iter().position(|known| *known == proxy)?;
        self.by_row.contains_key(row).then(|| self.ratio_to(row, proxy))
    }

    /// The median over the rounds: what disturbs one round moves both sides of it.
    fn ratio_to(&self, row: &str, proxy: usize) -> Estimate {
        let samples = &self.by_row[row];
        let ratios: Vec<f64> =
            samples[0].iter().zip(&samples[proxy]).map(|(ours, theirs)| ours / theirs).collect();
        Estimate::from_samples(ratios)
    }

    fn names(&self) -> Vec<String> {
        let rows = self.by_row.keys();
        rows.flat_map(|row| self.proxies[1..].iter().map(move |proxy| format!("{row}/{proxy}"))).collect()
    }

    pub(crate) fn save(&self, file: &Path) {
        let line = |name: String| {
            let Estimate { median, low, high } = self.ratio(&name).expect("it has that name");
            format!("{name}\t{median:.3}\t{low:.3}\t{high:.3}\n")
        };
        fs::write(file, self.names().into_iter().map(line).collect::<String>()).unwrap();
    }

    /// Which of ours got worse; what the baseline does not have is said and passes.
    pub(crate) fn regressions(&self, baseline: &BTreeMap<String, Estimate>) -> Vec<String> {
        let is_worse = |name: &String| match baseline.get(name) {
            Some(known) => self.ratio(name).is_some_and(|ratio| ratio.exceeds(*known, TOLERANCE)),
            None => {
                println!("{name}: not in the baseline");
                false
            }
        };
        self.names().into_iter().filter(is_worse).collect()
    }
}

/// Reads lines of a name, a ratio and its bounds, with tabs between them. A ratio without bounds is taken as exact.
pub(crate) fn read_baseline(file: &Path) -> BTreeMap<String, Estimate> {
    let text = fs::read_to_string(file).unwrap();
    let lines = text.lines().filter_map(|line| line.split_once('\t'));
    let estimate = |numbers: &str| {
        let mut numbers = numbers.split_whitespace().map(|number| number.parse().unwrap());
        let median = numbers.next().expect("a line has a ratio");
        Estimate { median, low: numbers.next().unwrap_or(median), high: numbers.next().unwrap_or(median) }
    };
    lines.map(|(name, numbers)| (name.to_owned(), estimate(numbers))).collect()
}

pub(crate) fn median(samples: &[f64]) -> f64 {
    let mut samples = samples.to_vec();
    samples.sort_by(f64::total_cmp);
    samples.get(samples.len() / 2).copied().unwrap_or(f64::NAN)
}
