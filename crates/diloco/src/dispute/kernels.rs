//! The operations that run a kernel. For a window, each runs the same kernel on the smallest
//! problem that contains it: by the arithmetic contract, an output does not depend on the others.

use neuroshard_kernels::ops::matmul::AccumulatorInit;
use neuroshard_kernels::ops::{
    cross_entropy, cut, elementwise, embedding, matmul, norm, rmsnorm, rope, swiglu,
};
use neuroshard_kernels::tensor::{DType, Tensor};
use neuroshard_model::rotary_tables;

use super::Error;
use super::cell::{Cell, LoaderPlace, Operands, Value};
use super::device::{flat, flat_mut};
use super::value::{Format, Window, covering, scaled, shifted, shifted_down};

/// A window of an accumulator, or zeros where the accumulation begins.
fn accumulator(
    io: &mut dyn Operands,
    existing: Option<Value>,
    dtype: DType,
    window: &Window,
) -> Result<Tensor, Error> {
    match existing {
        Some(value) => value.copy(io, window),
        None => io.zeros(dtype, &window.shape()),
    }
}

/// An RMSNorm and what its backward pass needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Norm {
    pub out: Value,
    inp: Value,
    weight: Value,
    rstd: Value,
}

impl Cell<'_> {
    pub(super) fn cast(&mut self, value: Value, dtype: DType) -> Value {
        if value.format.dtype == dtype {
            return value;
        }
        self.add("a conversion", Format { dtype, ..value.format }, move |io, window| {
            let inp = io.read(value, window)?;
            let out = io.zeros(dtype, &window.shape())?;
            let convert = if dtype == DType::F32 { elementwise::widen } else { elementwise::round };
            let [out] = io.run([&inp], [out], |k, [inp], [out]| convert(k, out, inp))?;
            Ok(out)
        })
    }

    pub(super) fn sum(&mut self, name: &str, a: Value, b: Value) -> Value {
        self.add(name, a.format, move |io, window| {
            let a = a.copy(io, window)?;
            let b = io.read(b, window)?;
            let [out] = io.run([&b], [a], |k, [b], [a]| elementwise::add(k, a, b))?;
            Ok(out)
        })
    }

    /// The stream before block `layer`, or its gradient, rounded if a cut lies there.
    pub(super) fn cut(&mut self, name: &str, layer: usize, value: Value) -> Value {
        if !self.program.plan.dims.is_cut(layer) {
            return value;
        }
        self.add(name, value.format, move |io, window| {
            let groups = scaled(&covering(&window.columns, cut::GROUP), cut::GROUP);
            let at = Window::new(window.rows.clone(), groups).intersect(&value.format.whole());
            let x = value.copy(io, &at)?;
            let [x] = io.run([], [x], |k, [], [x]| cut::round(k, x))?;
            io.crop(&x, &at, window)
        })
    }

    /// `inp · weightᵀ`.
    pub(super) fn matmul(&mut self, name: &str, inp: Value, weight: Value) -> Value {
        self.matmul_from(name, inp, weight, None)
    }

    /// `existing + inp · weightᵀ`.
    pub(super) fn matmul_from(
        &mut self,
        name: &str,
        inp: Value,
        weight: Value,
        existing: Option<Value>,
    ) -> Value {
        let start = existing.map_or(AccumulatorInit::Zero, |_| AccumulatorInit::Existing);
        let precision = self.program.plan.precision;
        let dtype = inp.format.dtype;
        let format = Format::matrix(dtype, inp.format.rows, weight.format.rows);
        self.add(format!("the {name} matmul"), format, move |io, window| {
            let inp = inp.rows(io, &window.rows)?;
            let weight = weight.rows(io, &window.columns)?;
            let out = accumulator(io, existing, dtype, window)?;
            let [out] = io.run([&inp, &weight], [out], |k, [inp, weight], [out]| {
                matmul::forward_from(k, matmul::Forward { out, inp, weight, precision }, start)
            })?;
            Ok(out)
        })
    }

    /// `dout · weight`.
    pub(super) fn matmul_input_gradient(
        &mut self,
        name: &str,
        dout: Value,
        weight: Value,
    ) -> Value {
        let precision = self.program.plan.precision;
        let dtype = dout.format.dtype;
        let format = Format::matrix(dtype, dout.format.rows, weight.format.columns);
        self.add(format!("the input gradient of the {name} matmul"), format, move |io, window| {
            let dout = dout.rows(io, &window.rows)?;
            let weight = weight.columns(io, &window.columns)?;
            let dinp = io.zeros(dtype, &window.shape())?;
            let [dinp] = io.run([&dout, &weight], [dinp], |k, [dout, weight], [dinp]| {
                matmul::backward_input(k, matmul::BackwardInput { dinp, dout, weight, precision })
            })?;
            Ok(dinp)
        })
    }

    /// `existing + doutᵀ · inp`.
    pub(super) fn matmul_weight_gradient(
        &mut self,
        name: &str,
        dout: Value,
        inp: Value,
        existing: Option<Value>,
    ) -> Value {
        let precision = self.program.plan.precision;
        let format = Format::matrix(DType::F32, dout.format.columns, inp.format.columns);
        let start = existing.map_or(AccumulatorInit::Zero, |_| AccumulatorInit::Existing);
        self.add(format!("the weight gradient of the {name} matmul"), format, move |io, window| {
            let dout = dout.columns(io, &window.rows)?;
            let inp = inp.columns(io, &window.columns)?;
            let dweight = accumulator(io, existing, DType::F32, window)?;
            let [dweight] = io.run([&dout, &inp], [dweight], |k, [dout, inp], [dweight]| {
                let args = matmul::BackwardWeight { dweight, dout, inp, precision, start };
                matmul::backward_weight(k, args)
            })?;
            Ok(dweight)
        })
    }

    pub(super) fn rmsnorm(&mut self, name: &str, inp: Value, weight: Value) -> Norm {
        let eps = self.program.plan.dims.norm_eps;
        let dtype = DType::Bf16;
        let Format { rows, columns, .. } = inp.format;
        let forward = move |io: &mut dyn Operands, rows: &std::ops::Range<usize>| {
            let inp = inp.rows(io, rows)?;
            let weight = weight.whole(io)?;
            let outputs = [io.zeros(dtype, &inp.shape())?, io.zeros(DType::F32, &[1, rows.len()])?];
            io.run([&inp, &weight], outputs, |k, [inp, weight], [out, rstd]| {
                let weight = flat(weight);
                let rstd = flat_mut(rstd);
                rmsnorm::forward(k, rmsnorm::Forward { out, rstd, inp, weight, eps })
            })
        };
        let out = self.add(name, Format { dtype, ..inp.format }, move |io, window| {
            let [out, _] = forward(io, &window.rows)?;
            io.crop(&out, &Window::new(window.rows.clone(), 0..columns), window)
        });
        let format = Format::matrix(DType::F32, 1, rows);
        let rstd = self.add(format!("the rstd of {name}"), format, move |io, window| {
            forward(io, &window.columns).map(|[_, rstd]| rstd)
        });
        Norm { out, inp, weight, rstd }
    }

    /// The gradients of the input and of the weight, added to those in `existing`.
    pub(super) fn rmsnorm_backward(
        &mut self,
        name: &str,
        norm: Norm,
        dout: Value,
        existing: [Option<Value>; 2],
    ) -> [Value; 2] {
        let Norm { inp, weight, rstd, .. } = norm;
        let format = norm.inp.format;
        let backward = move |io: &mut dyn Operands, at: &Window, existing: [Option<Value>; 2]| {
            let dout = io.read(dout, at)?;
            let inp = io.read(inp, at)?;
            let weight = weight.columns(io, &at.columns)?;
            let rstd = rstd.columns(io, &at.rows)?;
            let dinp = accumulator(io, existing[0], format.dtype, at)?;
            let vector = Window::new(0..1, at.columns.clone());
            let outputs = [dinp, accumulator(io, existing[1], DType::F32, &vector)?];
            let inputs = [&*dout, &inp, &weight, &rstd];
            io.run(inputs, outputs, |k, [dout, inp, weight, rstd], [dinp, dweight]| {
                let weight = flat(weight);
                let rstd = flat(rstd);
                let dweight = flat_mut(dweight);
                rmsnorm::backward(k, rmsnorm::Backward { dinp, dweight, dout, inp, weight, rstd })
            })
        };
        let dinp = self.add(format!("the input gradient of {name}"), format, move |io, window| {
            let rows = Window::new(window.rows.clone(), 0..format.columns);
            let [dinp, _] = backward(io, &rows, [existing[0], None])?;
            io.crop(&dinp, &rows, window)
        });
        // A weight's gradient depends only on its own column.
        let name = format!("the weight gradient of {name}");
        let dweight = self.add(name, weight.format, move |io, window| {
            let columns = Window::new(0..format.rows, window.columns.clone());
            backward(io, &columns, [None, existing[1]]).map(|[_, dweight]| dweight)
        });
        [dinp, dweight]
    }

    /// Rotates the query and key heads of `qkv`.
    pub(super) fn rope(
        &mut self,
        qkv: Value,
        place: LoaderPlace,
        direction: rope::Direction,
    ) -> Value {
        let dims = self.program.plan.dims;
        let full = self.program.plan.train.seq_len;
        self.add("RoPE", qkv.format, move |io, window| {
            let rows = &window.rows;
            let all = covering(&window.columns, dims.head_dim);
            let at = Window::new(rows.clone(), scaled(&all, dims.head_dim));
            let x = qkv.copy(io, &at)?;
            let heads = (all.start..all.end.min(dims.heads + dims.kv_heads)).len();
            if heads == 0 {
                return io.crop(&x, &at, window);
            }
            let sequences = covering(rows, full);
            let documents = place.documents(io, sequences.clone())?;
            let is_periodic = documents.len() == sequences.len() && rows.len().is_multiple_of(full);
            // Otherwise the table has the position of each row.
            let seq_len = if is_periodic { full } else { rows.len() };
            let positions = documents.iter().flat_map(|document| 0..document.len());
            let (cos, sin) = rotary_tables(&dims, positions.skip(rows.start % full).take(seq_len));
            let [x] =
                io.run([&io.duplicate(&cos)?, &io.duplicate(&sin)?], [x], |k, [cos, sin], [x]| {
                    let positions = &vec![0..seq_len; x.shape()[0] / seq_len];
                    rope::rotate(k, rope::Rotate { x, cos, sin, heads, positions, direction })
                })?;
            io.crop(&x, &at, window)
        })
    }

    pub(super) fn swiglu(&mut self, inp: Value) -> Value {
        let format = Format { columns: inp.format.columns / 2, ..inp.format };
        self.add("SwiGLU", format, move |io, window| {
            let inp = gate_and_up(io, inp, window)?;
            let out = io.zeros(format.dtype, &window.shape())?;
            let [out] = io.run([&inp], [out], |k, [inp], [out]| {
                swiglu::forward(k, swiglu::Forward { out, inp })
            })?;
            Ok(out)
        })
    }

    pub(super) fn swiglu_backward(&mut self, inp: Value, dout: Value) -> Value {
        let ffn = dout.format.columns;
        self.add("the gradient of SwiGLU", inp.format, move |io, window| {
            // The columns of `dout`, and where the window's begin in their gate and up.
            let rows = window.rows.clone();
            let wanted = &window.columns;
            let (columns, first) = match (wanted.end <= ffn, wanted.start >= ffn) {
                (true, _) => (wanted.clone(), 0),
                (_, true) => (shifted_down(wanted, ffn), wanted.len()),
                _ => (0..ffn, wanted.start),
            };
            let at = Window::new(rows.clone(), columns);
            let inp = gate_and_up(io, inp, &at)?;
            let dout = io.read(dout, &at)?;
            let dinp = io.zeros(inp.dtype(), &inp.shape())?;
            let [dinp] = io.run([&inp, &dout], [dinp], |k, [inp, dout], [dinp]| {
                swiglu::backward(k, swiglu::Backward { dinp, dout, inp })
            })?;
            let held = Window::new(rows.clone(), 0..2 * at.columns.len());
            io.crop(&dinp, &held, &Window::new(rows, first..first + wanted.len()))
        })
    }

    /// The loss of each row, and the gradient of `scale` times their sum.
    pub(super) fn cross_entropy(
        &mut self,
        logits: Value,
        targets: Value,
        scale: f32,
    ) -> [Value; 2] {
        let both = move |io: &mut dyn Operands, rows: &std::ops::Range<usize>| {
            let logits = logits.copy(io, &Window::new(rows.clone(), 0..logits.format.columns))?;
            let targets = targets.columns(io, rows)?;
            let outputs = [io.zeros(DType::F32, &[1, rows.len()])?, logits];
            io.run([&targets], outputs, |k, [targets], [losses, logits]| {
                let targets = flat(targets);
                let losses = flat_mut(losses);
                let args = cross_entropy::ForwardBackward { losses, logits, targets, scale };
                cross_entropy::forward_backward(k, args)
            })
        };
        let format = Format::matrix(DType::F32, 1, logits.format.rows);
        let losses = self.add("the cross-entropy", format, move |io, window| {
            both(io, &window.columns).map(|[losses, _]| losses)
        });
        let dlogits = self.add("the gradient of the logits", logits.format, move |io, window| {
            let [_, dlogits] = both(io, &window.rows)?;
            io.crop(&dlogits, &Window::new(window.rows.clone(), 0..logits.format.columns), window)
        });
        [losses, dlogits]
    }

    /// The rows `tokens` of `table`.
    pub(super) fn embedding(&mut self, name: &str, table: Value, tokens: Value) -> Value {
        let format = Format { rows: tokens.format.columns, ..table.format };
        self.add(name, format, move |io, window| {
            let mut out = io.zeros(format.dtype, &window.shape())?;
            let indices = io.read_on_host(tokens, &Window::new(0..1, window.rows.clone()))?;
            if indices.host::<u32>().iter().any(|token| *token as usize >= table.format.rows) {
                return Err(Error::Invalid("a token is outside the vocabulary"));
            }
            // A party gathers all rows at once. The proof for a tile opens only its own.
            if *window == format.whole() && format.tiles() > 1 {
                let inputs = [&*tokens.whole(io)?, &*table.whole(io)?];
                let [out] = io.run(inputs, [out], |k, [tokens, table], [out]| {
                    embedding::forward(k, embedding::Forward { out, tokens: flat(tokens), table })
                })?;
                return Ok(out);
            }
            for (row, &token) in window.rows.clone().zip(indices.host::<u32>()) {
                let at = |row| Window::new(row..row + 1, window.columns.clone());
                let own = io.read(table, &at(token as usize))?;
                io.copy_overlap(&mut out, window, &own, &at(row))?;
            }
            Ok(out)
        })
    }

    pub(super) fn embedding_backward(
        &mut self,
        tokens: Value,
        dout: Value,
        existing: Option<Value>,
    ) -> Value {
        let dims = &self.program.plan.dims;
        let trained = dims.lora_tokens();
        let format = Format::matrix(DType::F32, dims.trainable_rows(), dout.format.columns);
        self.add("the gradient of the embedding", format, move |io, window| {
            // Tokens outside the window go to a spare row.
            let spare = window.rows.len();
            let row = |token: &u32| {
                let row = trained.map_or(*token, |set| set.row(*token));
                (row as usize).wrapping_sub(window.rows.start).min(spare)
            };
            let mut tokens = Tensor::clone(&*tokens.on_host(io)?);
            tokens.host_mut::<u32>().iter_mut().for_each(|token| *token = row(token) as u32);
            let tokens = io.duplicate(&tokens)?;
            let dout = dout.columns(io, &window.columns)?;
            let held = Window::new(window.rows.start..window.rows.end + 1, window.columns.clone());
            let dtable = accumulator(io, existing, DType::F32, window)?;
            let dtable = io.crop(&dtable, window, &held)?;
            let [dtable] = io.run([&tokens, &dout], [dtable], |k, [tokens, dout], [dtable]| {
                embedding::backward(k, embedding::Backward { dtable, tokens: flat(tokens), dout })
            })?;
            io.crop(&dtable, &held, window)
        })
    }

    /// `(1, blocks)`: the sum of squares of each block of the flattened value.
    pub(super) fn block_sums(&mut self, value: Value) -> Value {
        let len = value.format.len();
        let format = Format::matrix(DType::F32, 1, norm::block_count(len));
        self.add("the sums of squares", format, move |io, window| {
            let blocks = scaled(&window.columns, norm::BLOCK);
            let elements = value.elements(io, &(blocks.start..blocks.end.min(len)))?;
            let mut sums = Tensor::zeros(DType::F32, &window.shape());
            io.run([&elements], [], |k, [elements], []| {
                norm::block_sums(k, sums.host_mut(), &[flat(elements)])
            })?;
            Ok(sums)
        })
    }
}

/// The input of SwiGLU for a window of its output.
fn gate_and_up(io: &mut dyn Operands, inp: Value, window: &Window) -> Result<Tensor, Error> {
    let up = Window::new(window.rows.clone(), shifted(&window.columns, inp.format.columns / 2));
    io.side_by_side(inp, &[window.clone(), up])
}
