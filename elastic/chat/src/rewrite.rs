//! Inserts filters into a chat template where minijinja has no hook: `bounded` enforces the
//! [`limits`], and `string` and `iterable` give Python's semantics. Lines keep their numbers.

use minijinja::{
    Error,
    machinery::{Span, Token},
    syntax::SyntaxConfig,
};

use super::limits;

type Tokens<'a> = [(Token<'a>, Span)];

/// Byte offsets, and what to insert there.
#[derive(Default)]
struct Insertions(Vec<(u32, String)>);

struct Operand {
    start: usize,
    follows_tilde: bool,
}

pub(super) fn rewrite(source: &str, syntax: SyntaxConfig) -> Result<String, Error> {
    let mut insertions = Insertions::default();
    for tag in limits::tags(source, syntax)? {
        match &tag[..] {
            [(Token::BlockStart, _), (Token::Ident(keyword), _), rest @ ..] => {
                insertions.operands(rest, keyword);
                insertions.statement(keyword, &tag[1..]);
            }
            [_, rest @ ..] => insertions.operands(rest, ""),
            [] => {}
        }
    }
    insertions.0.sort_by_key(|(offset, _)| *offset);
    let (mut text, mut copied) = (String::new(), 0);
    for (offset, inserted) in insertions.0 {
        text.extend([&source[copied..offset as usize], &inserted]);
        copied = offset as usize;
    }
    Ok(text + &source[copied..])
}

impl Insertions {
    fn add_filter(&mut self, filter: &str, expression: &Tokens) {
        if let Some(((_, first), (_, last))) = expression.first().zip(expression.last()) {
            self.0.push((first.start_offset, "(".into()));
            self.0.push((last.end_offset, format!(")|{filter} ")));
        }
    }

    /// Rewrites a `{% ... %}` tag. `tokens` begin with its keyword.
    fn statement(&mut self, keyword: &str, tokens: &Tokens) {
        let (start, end) = (tokens[0].1.start_offset, tokens[tokens.len() - 1].1.end_offset);
        let find = |is: fn(&Token) -> bool| {
            at_depth(tokens, 0).find(|at| is(&tokens[*at].0) && !is_name(tokens, *at))
        };
        match keyword {
            "for" => {
                let Some(start) = find(|it| matches!(it, Token::Ident("in"))) else { return };
                let end = find(|it| matches!(it, Token::Ident("if" | "recursive")));
                let items = tokens.get(start + 1..end.unwrap_or(tokens.len()));
                self.add_filter("iterable", items.unwrap_or_default());
            }
            "set" => {
                let Some(at) = find(|it| matches!(it, Token::Assign)) else { return };
                let in_namespace = tokens[..at].iter().any(|it| matches!(it.0, Token::Dot));
                let filter = if in_namespace { "bounded(true)" } else { "bounded" };
                self.add_filter(filter, &tokens[at + 1..]);
            }
            // In Jinja, filter and generation blocks are scopes.
            "filter" => self.0.push((end, " %}{% with ".into())),
            "endfilter" => self.0.push((start, " endwith %}{% ".into())),
            _ => {}
        }
    }

    /// Passes the operands of `~` (concatenation) through `string`, and those that minijinja may
    /// read whole through `bounded`. Subscripts get [`limits::subscripted`].
    fn operands(&mut self, tokens: &Tokens, keyword: &str) {
        // The targets of an assignment, or the parameters of a macro, end here.
        let targets_end = at_depth(tokens, 0).find(|at| match (keyword, &tokens[*at].0) {
            ("macro", token) => closes(token),
            ("call", token) => closes(token) && opens(&tokens[0].0),
            ("for", Token::Ident("in")) | (_, Token::Assign) => true,
            _ => false,
        });
        let mut operand = Operand { start: 0, follows_tilde: false };
        // An opening bracket suspends the current operand here, and the closing one resumes it.
        let mut outer = Vec::new();
        for at in 0..=tokens.len() {
            let token = tokens.get(at).map(|(token, _)| token);
            if let Some(method) = subscript(tokens, at) {
                self.0.push((tokens[at].1.start_offset, method.into()));
            }
            if token.is_some_and(opens) {
                outer.push(operand);
                operand = Operand { start: at + 1, follows_tilde: false };
            } else if token.is_none() || ends_operand(tokens, operand.start, at) {
                let is_tilde = matches!(token, Some(Token::Tilde));
                let inner = &tokens[operand.start..at];
                // A leading `*` unpacks arguments.
                let unpacks = matches!(inner, [(Token::Mul | Token::Pow, _), ..]);
                let inner = &inner[usize::from(unpacks)..];
                let is_default = inner.len() > 1 && matches!(keyword, "macro" | "call");
                let from =
                    targets_end.filter(|_| matches!(keyword, "for" | "set")).map_or(0, |at| at + 1);
                let before = tokens.get(from..operand.start).unwrap_or_default();
                let is_after_targets = targets_end.is_none_or(|end| at > end);
                if (is_after_targets || is_default) && is_read(before, inner, token, outer.len()) {
                    self.add_filter("bounded", inner);
                }
                if is_tilde || operand.follows_tilde {
                    self.add_filter("string", inner);
                }
                let resumed = token.filter(|token| closes(token)).and_then(|_| outer.pop());
                operand = resumed.unwrap_or(Operand { start: at + 1, follows_tilde: is_tilde });
            }
        }
    }
}

/// Whether minijinja may read all of an operand: it is multiplied, added, searched, assigned,
/// within brackets, or the right side of a comparison, which reads no more than that side.
fn is_read(before: &Tokens, operand: &Tokens, next: Option<&Token>, depth: usize) -> bool {
    use Token::{Assign, Eq, Gt, Gte, Ident, Lt, Lte, Mul, Ne, Plus};
    let is_short = matches!(operand, [(Token::Str(text), _)] if text.len() <= 64);
    let is_read = depth > 0
        || matches!(before, [.., (Assign | Eq | Ne | Gt | Gte | Lt | Lte | Plus | Ident("in"), _)])
        || matches!(next, Some(Plus | Ident("in" | "not")))
        || at_depth(operand, 0).any(|at| matches!(operand[at].0, Mul));
    is_read && !matches!(next, Some(Assign)) && !is_short
}

/// The method to call before the token `at`, if that begins an index or a slice.
fn subscript(tokens: &Tokens, at: usize) -> Option<&'static str> {
    use Token::{BracketClose, BracketOpen, Colon, Dot, Ident, Int, Str, String};
    let is_postfix = match &tokens[..at] {
        // A test takes one argument without parentheses.
        [] | [.., (Ident("is"), _), _] | [.., (Ident("is"), _), (Ident("not"), _), _] => false,
        [.., (Ident(_), _)] => !ends_operand(tokens, 0, at - 1),
        [.., (last, _)] => closes(last) || matches!(last, Str(_) | String(_) | Int(_)),
    };
    let rest = Some(&tokens[at..]).filter(|_| is_postfix)?;
    let inner = &rest[..at_depth(rest, 0).next()?];
    let is_slice = at_depth(inner, 1).any(|at| matches!(inner[at].0, Colon));
    match rest {
        [(BracketOpen, _), (Str(_), _), (BracketClose, _), ..] => None,
        [(BracketOpen, _), ..] if is_slice => Some(" .__sliced__()"),
        [(BracketOpen, _), ..] | [(Dot, _), (Int(_), _), ..] => Some(" .__indexed__()[0]"),
        _ => None,
    }
}

/// Whether a token binds no tighter than `~`.
fn ends_operand(tokens: &Tokens, start: usize, at: usize) -> bool {
    use Token::{
        Assign, Colon, Comma, Div, Eq, FloorDiv, Gt, Gte, Ident, Lt, Lte, Minus, Mod, Mul, Ne,
        Plus, Pow, Tilde,
    };
    match &tokens[at].0 {
        Tilde | Plus | Comma | Colon | Assign | Eq | Ne | Gt | Gte | Lt | Lte => true,
        Minus => {
            at > start && !matches!(tokens[at - 1].0, Minus | Mul | Div | FloorDiv | Mod | Pow)
        }
        Ident("and" | "or" | "not" | "in" | "if" | "else" | "recursive") => !is_name(tokens, at),
        token => closes(token),
    }
}

/// Whether a word names an attribute, a filter or a test, even if it is a keyword.
fn is_name(tokens: &Tokens, at: usize) -> bool {
    matches!(
        &tokens[..at],
        [.., (Token::Dot | Token::Pipe | Token::Ident("is"), _)]
            | [.., (Token::Ident("is"), _), (Token::Ident("not"), _)]
    )
}

/// The positions of the tokens within exactly `depth` brackets.
fn at_depth(tokens: &Tokens, depth: i32) -> impl Iterator<Item = usize> {
    let mut open = 0;
    (0..tokens.len()).filter(move |at| {
        open += i32::from(opens(&tokens[*at].0)) - i32::from(closes(&tokens[*at].0));
        open == depth
    })
}

fn opens(token: &Token) -> bool {
    matches!(token, Token::ParenOpen | Token::BracketOpen | Token::BraceOpen)
}

fn closes(token: &Token) -> bool {
    matches!(token, Token::ParenClose | Token::BracketClose | Token::BraceClose)
}
