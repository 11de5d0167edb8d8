module mainstay.example/end-to-end/certificates

go 1.26
