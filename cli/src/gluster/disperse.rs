//! GlusterFS's keywords `disperse`, `disperse-data` and `redundancy`, any two of which give the third.

/// The keywords of one `volume create`.
#[derive(Default)]
pub(super) struct Keywords {
    given: Vec<(String, Option<u16>)>,
}

impl Keywords {
    /// Records a keyword and the count after it. Only `disperse` may stand alone.
    pub(super) fn add(&mut self, word: &str, count: Option<u16>) -> Result<(), String> {
        if count.is_none() && word != "disperse" {
            return Err(format!("'{word}' needs a count, as in '{word} 2'"));
        }
        if self.given.iter().any(|(earlier, _)| earlier == word) {
            return Err(format!("'{word}' is given twice"));
        }
        self.given.push((word.to_owned(), count));
        Ok(())
    }

    fn count(&self, word: &str) -> Option<usize> {
        self.given.iter().find(|(given, _)| given == word)?.1.map(usize::from)
    }

    /// Adds `--disperse` and `--redundancy`. If nothing gives the size of a group, all bricks form one.
    pub(super) fn append_to(self, options: &mut Vec<String>, bricks: usize) -> Result<(), String> {
        if self.given.is_empty() {
            return Ok(());
        }
        let [width, data, parity] = ["disperse", "disperse-data", "redundancy"].map(|word| self.count(word));
        let has_flag = options.iter().any(|option| option.starts_with("--disperse"));
        if !has_flag || self.given.iter().any(|(word, _)| word != "redundancy") {
            let width = width.or_else(|| Some(data? + parity?)).unwrap_or(bricks);
            options.push(format!("--disperse={width}"));
            if let Some(data) = data {
                let rest = width.checked_sub(data).filter(|rest| parity.is_none_or(|parity| parity == *rest));
                let rest = rest.ok_or_else(|| {
                    format!("'disperse-data {data}' and the redundancy do not add up to a group of {width} bricks")
                })?;
                options.push(format!("--redundancy={rest}"));
                return Ok(());
            }
        }
        options.extend(parity.map(|parity| format!("--redundancy={parity}")));
        Ok(())
    }
}
