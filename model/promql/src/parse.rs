//! Turns the text of a query into a typed tree.

mod functions;
pub(crate) mod scan;

use crate::data::MAX_MILLIS;
use crate::error::Error;
use crate::labels::{LabelSet, METRIC_LABELS};
use crate::pattern::compile;
use crate::selector::{self, MAX_BYTES, Selector};
use crate::series::{Millis, NAME};
use crate::tree::{
    Aggregate, At, Fold, Grouping, Histogram, Join, Map, Matrix, Operation, Operator, Relabel, Root, Scalar,
    SetOperator, Shift, Source, Vector, Window,
};
use functions::unsupported;
use promql_parser::label::Labels;
use promql_parser::parser::value::ValueType;
use promql_parser::parser::{
    AggregateExpr, AtModifier, BinaryExpr, Expr, LabelModifier, Offset, VectorMatchCardinality, VectorSelector, token,
};
use scan::{Literals, selector_error};
use std::time::{Duration, UNIX_EPOCH};

/// The step of a subquery that names none. It is Prometheus's default `evaluation_interval`.
const DEFAULT_STEP: Millis = 60_000;

pub(crate) fn parse(text: &str) -> Result<Root, Error> {
    if text.len() > MAX_BYTES {
        return Err(Error::invalid(format!("it has more than {MAX_BYTES} bytes")));
    }
    let (expression, literals) = scan::scan(text)?;
    let mut builder = Builder { literals, sources: 0 };
    Ok(match expression.value_type() {
        ValueType::Scalar => Root::Scalar(builder.scalar(&expression)?),
        ValueType::Vector => Root::Vector(builder.vector(&expression)?),
        ValueType::Matrix => Root::Matrix(builder.matrix(&expression)?),
        ValueType::String => Root::String(builder.string(&expression)?),
    })
}

struct Builder {
    literals: Literals,
    /// The number of selectors so far.
    sources: usize,
}

impl Builder {
    fn scalar(&mut self, expression: &Expr) -> Result<Scalar, Error> {
        Ok(match bare(expression) {
            Expr::NumberLiteral(number) => Scalar::Number(self.literals.number(number.val)),
            Expr::Unary(inner) => {
                Scalar::Binary(Operator::Multiply, Scalar::Number(-1.0).into(), self.scalar(&inner.expr)?.into())
            }
            Expr::Binary(binary) => {
                let operator = operation(binary)?.operator;
                Scalar::Binary(operator, self.scalar(&binary.lhs)?.into(), self.scalar(&binary.rhs)?.into())
            }
            Expr::Call(call) => match (call.func.name, call.args.args.as_slice()) {
                ("time", []) => Scalar::Time,
                ("pi", []) => Scalar::Number(std::f64::consts::PI),
                ("scalar", [input]) => Scalar::Of(self.boxed(input)?),
                (name, _) => return Err(unsupported(name)),
            },
            _ => return Err(Error::invalid("expected type scalar")),
        })
    }

    fn vector(&mut self, expression: &Expr) -> Result<Vector, Error> {
        match bare(expression) {
            Expr::VectorSelector(selector) => self.source(selector).map(Vector::Select),
            Expr::Unary(inner) => self.boxed(&inner.expr).map(Vector::Negate),
            Expr::Binary(binary) => self.binary(binary),
            Expr::Aggregate(aggregate) => self.aggregate(aggregate),
            Expr::Call(call) => self.call(call.func.name, &call.args.args),
            _ => Err(Error::invalid("expected type instant vector")),
        }
    }

    fn boxed(&mut self, expression: &Expr) -> Result<Box<Vector>, Error> {
        self.vector(expression).map(Box::new)
    }

    fn matrix(&mut self, expression: &Expr) -> Result<Matrix, Error> {
        match bare(expression) {
            Expr::MatrixSelector(matrix) => {
                Ok(Matrix::Select { source: self.source(&matrix.vs)?, range: self.length(matrix.range)? })
            }
            Expr::Subquery(subquery) => Ok(Matrix::Subquery {
                inner: self.vector(&subquery.expr)?,
                range: self.length(subquery.range)?,
                step: subquery.step.map_or(Ok(DEFAULT_STEP), |step| self.length(step))?,
                shift: self.shift(subquery.at.as_ref(), subquery.offset.as_ref())?,
            }),
            _ => Err(Error::invalid("expected type range vector")),
        }
    }

    fn string(&self, expression: &Expr) -> Result<String, Error> {
        match bare(expression) {
            Expr::StringLiteral(string) => Ok(self.literals.string(&string.val)),
            _ => Err(Error::invalid("expected type string")),
        }
    }

    fn label(&self, expression: &Expr) -> Result<String, Error> {
        self.string(expression).and_then(label_name)
    }

    fn labels(&self, labels: &Labels) -> Result<Vec<String>, Error> {
        labels.labels.iter().map(|label| label_name(self.literals.string(label))).collect()
    }

    fn grouping(&self, modifier: Option<&LabelModifier>, default: Grouping) -> Result<Grouping, Error> {
        match modifier {
            Some(LabelModifier::Include(labels)) => self.labels(labels).map(Grouping::Only),
            Some(LabelModifier::Exclude(labels)) => self.labels(labels).map(Grouping::Except),
            None => Ok(default),
        }
    }

    fn source(&mut self, parsed: &VectorSelector) -> Result<Source, Error> {
        let conditions = parsed.matchers.matchers.first().map(|braces| self.literals.take_conditions(&braces.value));
        let selector = conditions.unwrap_or_default().named(parsed.name.as_deref()).map_err(selector_error)?;
        self.sources += 1;
        Ok(Source { id: self.sources - 1, selector, shift: self.shift(parsed.at.as_ref(), parsed.offset.as_ref())? })
    }

    fn shift(&self, at: Option<&AtModifier>, offset: Option<&Offset>) -> Result<Shift, Error> {
        let at = match at {
            None => None,
            Some(AtModifier::Start) => Some(At::Start),
            Some(AtModifier::End) => Some(At::End),
            Some(AtModifier::At(time)) => Some(At::Time(match time.duration_since(UNIX_EPOCH) {
                Ok(after) => self.millis(after)?,
                Err(before) => -self.millis(before.duration())?,
            })),
        };
        let offset = match offset {
            None => 0,
            Some(Offset::Pos(offset)) => self.millis(*offset)?,
            Some(Offset::Neg(offset)) => -self.millis(*offset)?,
        };
        Ok(Shift { at, offset })
    }

    #[expect(clippy::cast_possible_truncation, reason = "the range is checked first")]
    fn millis(&self, placeholder: Duration) -> Result<Millis, Error> {
        let millis = (self.literals.number(placeholder.as_secs_f64()) * 1000.0).round();
        let is_valid = millis.abs() <= MAX_MILLIS as f64;
        is_valid.then_some(millis as Millis).ok_or_else(|| Error::invalid("a time or a duration is out of range"))
    }

    fn length(&self, placeholder: Duration) -> Result<Millis, Error> {
        let length = Some(self.millis(placeholder)?).filter(|&length| length > 0);
        length.ok_or_else(|| Error::invalid("a duration in brackets must be at least 1 ms"))
    }

    fn binary(&mut self, binary: &BinaryExpr) -> Result<Vector, Error> {
        let modifier = binary.modifier.clone().unwrap_or_default();
        if modifier.fill_values.lhs.or(modifier.fill_values.rhs).is_some() {
            return Err(unsupported("fill"));
        }
        let mut matching = self.grouping(modifier.matching.as_ref(), Grouping::Except(Vec::new()))?;
        let set = match binary.op.id() {
            token::T_LAND => Some(SetOperator::And),
            token::T_LOR => Some(SetOperator::Or),
            token::T_LUNLESS => Some(SetOperator::Unless),
            _ => None,
        };
        if let Some(operator) = set {
            if let Grouping::Except(ignored) = &mut matching {
                // `a + 1` has lost the type and the unit of `a`, but `(a + 1) and a` must match.
                ignored.extend(METRIC_LABELS.map(str::to_owned));
            }
            return Ok(Vector::Set(operator, matching, self.boxed(&binary.lhs)?, self.boxed(&binary.rhs)?));
        }
        let operation = operation(binary)?;
        let is_scalar_left = binary.lhs.value_type() == ValueType::Scalar;
        if is_scalar_left || binary.rhs.value_type() == ValueType::Scalar {
            let (scalar, vector) = if is_scalar_left { (&binary.lhs, &binary.rhs) } else { (&binary.rhs, &binary.lhs) };
            let vector = self.boxed(vector)?;
            return Ok(Vector::WithScalar { operation, vector, scalar: self.scalar(scalar)?, is_scalar_left });
        }
        let included = modifier.card.labels().map(|labels| self.labels(labels)).transpose()?;
        if let Grouping::Only(on) = &matching
            && let Some(label) = included.iter().flatten().find(|label| on.contains(label))
        {
            return Err(Error::invalid(format!("label '{label}' must not occur in ON and GROUP clause at once")));
        }
        let is_many_right = matches!(modifier.card, VectorMatchCardinality::OneToMany(_));
        let left = self.vector(&binary.lhs)?;
        let right = self.vector(&binary.rhs)?;
        Ok(Vector::Join(Box::new(Join { operation, matching, included, is_many_right, left, right })))
    }

    fn aggregate(&mut self, parsed: &AggregateExpr) -> Result<Vector, Error> {
        let aggregate = match (parsed.op.id(), parsed.param.as_deref()) {
            (token::T_SUM, None) => Aggregate::Fold(Fold::Sum),
            (token::T_AVG, None) => Aggregate::Fold(Fold::Average),
            (token::T_MIN, None) => Aggregate::Fold(Fold::Min),
            (token::T_MAX, None) => Aggregate::Fold(Fold::Max),
            (token::T_COUNT, None) => Aggregate::Fold(Fold::Count),
            (token::T_GROUP, None) => Aggregate::Fold(Fold::Group),
            (token::T_STDDEV, None) => Aggregate::Fold(Fold::Deviation),
            (token::T_STDVAR, None) => Aggregate::Fold(Fold::Variance),
            (token::T_QUANTILE, Some(share)) => Aggregate::Quantile(self.scalar(share)?),
            (token::T_TOPK, Some(count)) => Aggregate::Top { count: self.scalar(count)?, is_descending: true },
            (token::T_BOTTOMK, Some(count)) => Aggregate::Top { count: self.scalar(count)?, is_descending: false },
            (token::T_COUNT_VALUES, Some(label)) => Aggregate::CountValues(self.label(label)?),
            _ => return Err(unsupported(&parsed.op.to_string())),
        };
        let grouping = self.grouping(parsed.modifier.as_ref(), Grouping::Only(Vec::new()))?;
        Ok(Vector::Aggregate(aggregate, grouping, self.boxed(&parsed.expr)?))
    }

    fn call(&mut self, name: &str, arguments: &[Box<Expr>]) -> Result<Vector, Error> {
        if let Some(function) = functions::plain(name) {
            let input = arguments.first().map_or(Ok(Vector::Of(Scalar::Time)), |input| self.vector(input))?;
            return Ok(Vector::Map(Map::Plain(function), input.into(), Vec::new()));
        }
        if let Some(function) = functions::window(name) {
            let (matrix, parameter) = match arguments {
                [share, matrix] if function == Window::Quantile => (matrix, Some(self.scalar(share)?)),
                [matrix, ahead] => (matrix, Some(self.scalar(ahead)?)),
                [matrix] => (matrix, None),
                _ => return Err(unsupported(name)),
            };
            return Ok(Vector::Window(function, self.matrix(matrix)?.into(), parameter));
        }
        match (name, arguments) {
            ("round", [input, nearest @ ..]) => self.map(Map::Round, input, [(nearest.first(), 1.0)]),
            ("clamp", [input, low, high]) => self.map(Map::Clamp, input, [(Some(low), 0.0), (Some(high), 0.0)]),
            ("clamp_min", [input, low]) => self.map(Map::Clamp, input, [(Some(low), 0.0), (None, f64::INFINITY)]),
            ("clamp_max", [input, high]) => self.map(Map::Clamp, input, [(None, -f64::INFINITY), (Some(high), 0.0)]),
            ("label_replace" | "label_join", [input, target, rest @ ..]) => {
                let rule = self.relabel(name, rest)?.into();
                Ok(Vector::Relabel { input: self.boxed(input)?, target: self.label(target)?, rule })
            }
            ("histogram_quantile", [share, input]) => {
                Ok(Vector::Histogram(Histogram::Quantile(self.scalar(share)?), self.boxed(input)?))
            }
            ("histogram_fraction", [lower, upper, input]) => {
                Ok(Vector::Histogram(Histogram::Fraction(self.scalar(lower)?, self.scalar(upper)?), self.boxed(input)?))
            }
            (_, [argument]) => self.call_with_one(name, argument),
            _ => Err(unsupported(name)),
        }
    }

    fn call_with_one(&mut self, name: &str, argument: &Expr) -> Result<Vector, Error> {
        Ok(match name {
            "vector" => Vector::Of(self.scalar(argument)?),
            "sort" | "sort_desc" => Vector::Sort { input: self.boxed(argument)?, is_descending: name == "sort_desc" },
            "timestamp" => match self.vector(argument)? {
                Vector::Select(source) => Vector::SampleTime(source),
                other => Vector::Map(Map::StepTime, other.into(), Vec::new()),
            },
            "absent" => {
                let input = self.boxed(argument)?;
                let labels =
                    if let Vector::Select(source) = &*input { implied(&source.selector) } else { <_>::default() };
                Vector::Absent(input, labels)
            }
            "absent_over_time" => {
                let matrix = self.matrix(argument)?;
                let labels = if let Matrix::Select { source, .. } = &matrix {
                    implied(&source.selector)
                } else {
                    <_>::default()
                };
                Vector::Absent(Vector::Window(Window::Last, matrix.into(), None).into(), labels)
            }
            _ => return Err(unsupported(name)),
        })
    }

    /// Builds a function with scalar parameters. Each is an argument, or else its default.
    #[expect(clippy::borrowed_box, reason = "promql-parser boxes each argument")]
    fn map<const N: usize>(
        &mut self,
        function: Map,
        input: &Expr,
        parameters: [(Option<&Box<Expr>>, f64); N],
    ) -> Result<Vector, Error> {
        let mut scalars = Vec::new();
        for (argument, default) in parameters {
            scalars.push(argument.map_or(Ok(Scalar::Number(default)), |argument| self.scalar(argument))?);
        }
        Ok(Vector::Map(function, self.boxed(input)?, scalars))
    }

    fn relabel(&mut self, name: &str, arguments: &[Box<Expr>]) -> Result<Relabel, Error> {
        match (name, arguments) {
            ("label_replace", [replacement, source, regex]) => {
                let (regex, cost) = compile(&self.string(regex)?, self.literals.cost).map_err(|cause| {
                    Error::invalid(format!("failed to compile the regular expression of label_replace: {cause}"))
                })?;
                self.literals.count_regexes(1, cost)?;
                Ok(Relabel::Replace {
                    source: self.string(source)?,
                    regex,
                    states: cost.states,
                    replacement: self.string(replacement)?,
                })
            }
            ("label_join", [separator, sources @ ..]) => Ok(Relabel::Join {
                separator: self.string(separator)?,
                sources: sources.iter().map(|source| self.label(source)).collect::<Result<_, _>>()?,
            }),
            _ => Err(unsupported(name)),
        }
    }
}

/// Returns `expression` without the parentheses around it.
fn bare(mut expression: &Expr) -> &Expr {
    while let Expr::Paren(inner) = expression {
        expression = &inner.expr;
    }
    expression
}

fn operation(binary: &BinaryExpr) -> Result<Operation, Error> {
    let operator = scan::operator(binary.op).ok_or_else(|| unsupported(&binary.op.to_string()))?;
    Ok(Operation { operator, is_filter: operator.is_comparison() && !binary.return_bool() })
}

fn label_name(name: String) -> Result<String, Error> {
    if name.is_empty() { Err(Error::invalid("a label name must not be empty")) } else { Ok(name) }
}

/// Returns the labels of `absent(selector)`: those whose last condition is their only equality.
fn implied(selector: &Selector) -> LabelSet {
    let mut labels = LabelSet::default();
    let mut seen = Vec::new();
    for (label, operator, value) in selector.conditions().filter(|(label, ..)| *label != NAME) {
        let is_first = operator == selector::Operator::Equal && !seen.contains(&label);
        seen.extend(is_first.then_some(label));
        labels = labels.with(label, if is_first { value } else { "" });
    }
    labels
}
