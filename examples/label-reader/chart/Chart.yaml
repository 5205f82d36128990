apiVersion: v2
name: label-reader
description: Reads price labels with a PaddleOCR model
version: 1.0.0
