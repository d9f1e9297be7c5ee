# Like short/sums, with products of two numbers up to 20.
extends: short/sums
run: {dir: runs/short-products}
data:
  train: [{path: runs/tables/products/train.jsonl}]
evaluation:
  data: [{path: runs/tables/products/test.jsonl}]
