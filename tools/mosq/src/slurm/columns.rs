//! The formats of `squeue` and `sinfo`: `%.10i %j` for `--format`, and `jobid:.10,name` for `--Format`.

use crate::input::options::Line;
use crate::input::values;
use crate::stop::Stop;
use command_line::output;
use std::borrow::Cow;
use std::cmp::Ordering;

/// The width of a column of `--Format` that names none.
const USUAL_WIDTH: usize = 20;
/// Wider columns are cut to this, so that a slip of the finger fills no memory.
pub const MAX_WIDTH: usize = 4096;
const SPACES: &str = match str::from_utf8(&[b' '; MAX_WIDTH]) {
    Ok(spaces) => spaces,
    Err(_) => unreachable!(),
};

/// What a column can show: its letter, its long name, its heading, and the function that gives its text.
pub struct Field<F>(pub char, pub &'static str, pub &'static str, pub F);

struct Column<F: 'static> {
    field: &'static Field<F>,
    /// 0: as wide as its text.
    width: usize,
    is_right: bool,
    suffix: String,
}

/// A format that has been read.
pub struct Format<F: 'static> {
    prefix: String,
    columns: Vec<Column<F>>,
}

/// Splits `.10rest` into whether it is aligned to the right, its width, and the rest.
fn shape(text: &str) -> (bool, Option<usize>, &str) {
    let digits = text.strip_prefix('.').unwrap_or(text);
    let rest = digits.trim_start_matches(|letter: char| letter.is_ascii_digit());
    let width = digits[..digits.len() - rest.len()].parse().ok().map(|width: usize| width.min(MAX_WIDTH));
    (text.starts_with('.'), width, rest)
}

impl<F> Format<F> {
    /// The format that the options name, or else the usual one.
    pub fn of(line: &Line, usual: &str, fields: &'static [Field<F>]) -> Result<Format<F>, Stop> {
        match line.given.iter().rfind(|given| ["format", "Format"].contains(&given.name)) {
            Some(given) if given.name == "Format" => given.read(|text| Format::by_names(text, fields)),
            Some(given) => given.read(|text| Format::by_letters(text, fields)),
            None => Format::by_letters(usual, fields).map_err(Stop::Usage),
        }
    }

    fn by_letters(text: &str, fields: &'static [Field<F>]) -> Result<Format<F>, String> {
        if text == "%all" {
            let letters = fields.iter().filter(|field| field.0 != ' ').map(|field| format!("%{}", field.0));
            return Format::by_letters(&Vec::from_iter(letters).join("|"), fields);
        }
        let mut parts = text.split('%');
        let mut format = Format { prefix: parts.next().unwrap_or_default().into(), columns: Vec::new() };
        while let Some(part) = parts.next() {
            if part.is_empty() {
                let text = format.columns.last_mut().map_or(&mut format.prefix, |column| &mut column.suffix);
                *text += &format!("%{}", parts.next().unwrap_or_default());
                continue;
            }
            let (is_right, width, rest) = shape(part.trim_start_matches(['-', '#']));
            let field = fields.iter().find(|field| field.0 != ' ' && rest.starts_with(field.0));
            let field =
                field.ok_or_else(|| format!("the field %{rest:.1} is not supported by this queue"))?;
            format.columns.push(Column {
                field,
                width: width.unwrap_or(0),
                is_right,
                suffix: rest[1..].into(),
            });
        }
        Ok(format)
    }

    fn by_names(text: &str, fields: &'static [Field<F>]) -> Result<Format<F>, String> {
        let column = |item: &str| {
            let (name, rest) = item.split_once(':').map_or((item, None), |(name, rest)| (name, Some(rest)));
            let field = fields.iter().find(|field| field.1.eq_ignore_ascii_case(name.trim()));
            let field = field.ok_or_else(|| format!("the field {name} is not supported by this queue"))?;
            let (is_right, width, suffix) = rest.map_or((false, Some(USUAL_WIDTH), ""), shape);
            Ok(Column { field, width: width.unwrap_or(0), is_right, suffix: suffix.into() })
        };
        let columns = text.split(',').filter(|item| !item.is_empty()).map(column);
        Ok(Format { prefix: String::new(), columns: columns.collect::<Result<_, String>>()? })
    }

    /// The fields of the columns.
    pub fn fields(&self) -> impl Iterator<Item = &'static Field<F>> {
        self.columns.iter().map(|column| column.field)
    }

    /// Makes the columns of a letter at least so wide, unless they have no width.
    pub fn widen(&mut self, letter: char, width: usize) {
        let columns = self.columns.iter_mut().filter(|column| column.field.0 == letter && column.width > 0);
        columns.for_each(|column| column.width = column.width.max(width).min(MAX_WIDTH));
    }

    /// Adds the headings, as far as the options want them.
    pub fn head(&self, line: &Line, out: &mut String) {
        if !line.has("noheader") {
            if line.has("long") {
                *out += &crate::clock::written(crate::clock::now_ms(), "%a %b %d %T %Y\n");
            }
            self.row(out, |field| field.2.into());
        }
    }

    /// Adds a line.
    pub fn row(&self, out: &mut String, text_of: impl Fn(&Field<F>) -> String) {
        out.push_str(&self.prefix);
        for column in &self.columns {
            cell(out, &text_of(column.field), column.width, column.is_right);
            out.push_str(&column.suffix);
        }
        out.push('\n');
    }
}

/// Adds a text that is filled or cut to a width, unless that is 0.
pub fn cell(out: &mut String, text: &str, width: usize, is_right: bool) {
    let most = if width == 0 { usize::MAX } else { width };
    let (text, length) = match output::is_plain(text) {
        true => (Cow::from(&text[..text.len().min(most)]), text.len().min(most)),
        false => (output::clean(text).chars().take(most).collect(), text.chars().count().min(most)),
    };
    let space = &SPACES[..width.saturating_sub(length)];
    out.extend(if is_right { [space, &text] } else { [&text, space] });
}

/// Sorts rows by the option `sort`: letters of fields, each falling if a `-` comes before it.
pub fn sort<F, R>(
    line: &Line,
    fields: &[Field<F>],
    rows: &mut Vec<R>,
    text_of: impl Fn(&F, &R) -> String,
) -> Result<(), Stop> {
    let Some(list) = line.last("sort").map(|given| given.text()) else { return Ok(()) };
    for key in Vec::from_iter(values::items(&list)).into_iter().rev() {
        let field = fields.iter().find(|field| key.trim_start_matches(['+', '-', '#']).starts_with(field.0));
        let field =
            field.ok_or_else(|| Stop::Usage(format!("sorting by {key} is not supported by this queue")))?;
        let mut keyed = Vec::from_iter(rows.drain(..).map(|row| (text_of(&field.3, &row), row)));
        keyed.sort_by(
            |(one, _), (other, _)| {
                if key.starts_with('-') { natural(other, one) } else { natural(one, other) }
            },
        );
        rows.extend(keyed.into_iter().map(|(_, row)| row));
    }
    Ok(())
}

/// Numbers and time spans come first, and the longer of two is the larger.
fn natural(one: &str, other: &str) -> Ordering {
    let length = |text: &str| match text.starts_with(|letter: char| letter.is_ascii_digit()) {
        true => text.find('_').unwrap_or(text.len()),
        false => usize::MAX,
    };
    (length(one), one).cmp(&(length(other), other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FIELDS: &[Field<&str>] =
        &[Field('i', "JobID", "JOBID", "12"), Field('j', "Name", "NAME", "näme\n")];

    fn row(format: Result<Format<&str>, String>) -> Result<String, String> {
        let mut out = String::new();
        format?.row(&mut out, |field| field.3.into());
        Ok(out)
    }

    #[test]
    fn columns_are_filled_and_cut() {
        assert_eq!(
            row(Format::by_letters("<%.4i|%3j|%4i%% %j", FIELDS)).as_deref(),
            Ok("<  12|näm|12  % näme\u{fffd}\n")
        );
        assert_eq!(row(Format::by_names("jobid:|,JOBID:.3 ,name:2", FIELDS)).as_deref(), Ok("12| 12 nä\n"));
        assert!(
            row(Format::by_letters("%é", FIELDS)).is_err() && row(Format::by_names("x", FIELDS)).is_err()
        );
    }

    proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn any_format_gives_one_line_or_an_error(text in "([%.:,ijé 0-9-]|name){0,12}") {
            for format in [Format::by_letters(&text, FIELDS), Format::by_names(&text, FIELDS)] {
                prop_assert!(row(format).map_or(true, |row| row.matches('\n').count() == 1));
            }
        }
    }
}
