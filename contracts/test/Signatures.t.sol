// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Court} from "../Court.sol";
import {LeaseId, RoundRecord, Work} from "../libraries/RoundRecords.sol";
import {Outcome, Settlement} from "../libraries/Samples.sol";
import {Market} from "../Market.sol";
import {VerifierRegistry} from "../VerifierRegistry.sol";
import {Fixture} from "./Fixture.sol";

contract SignaturesTest is Fixture {
    uint256 private constant CURVE_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141;

    /// @dev The Python package eth-account computed these digests from the types in sentinel_market/protocol/market.py.
    function test_DigestsAreThoseOfAnotherImplementation() public {
        RoundRecord memory record;
        record.job = bytes32(uint256(1));
        record.parent = bytes32(uint256(2));
        record.work = new Work[](1);
        record.work[0] = Work(3, 4, 5, bytes32(uint256(6)));
        record.checkpoint = bytes32(uint256(7));
        record.roster = new LeaseId[](2);
        record.roster[0] = LeaseId(8, 9);
        record.roster[1] = LeaseId(10, 11);
        record.cursors = new uint32[](2);
        record.cursors[0] = 12;
        record.cursors[1] = 13;
        record.dropped = new LeaseId[](1);
        record.dropped[0] = LeaseId(14, 15);
        record.faulty = new LeaseId[](1);
        record.faulty[0] = LeaseId(16, 17);
        record.last = true;

        address fixedAddress = address(0x1000);
        vm.chainId(5);
        vm.etch(fixedAddress, address(market).code);
        bytes32 digest = Market(fixedAddress).recordDigest(record);
        assertEq(digest, 0x595fe3c3b1f6fc3422196d923e2f323d1d5e30203a578ecca74568c0c1994307, "record");
        Settlement memory settlement = Settlement(bytes32(uint256(1)), 2, address(3), 5, Outcome.Damaged);
        digest = Market(fixedAddress).settlementDigest(settlement);
        assertEq(digest, 0xf5fe0cc7ab6878b0eea520ba8a88064b146dd5ca8308b896f2433dcf9e2be7eb, "settlement");
        vm.etch(fixedAddress, address(court).code);
        Court.Report memory report = Court.Report(
            bytes32(uint256(1)),
            LeaseId(2, 3),
            address(4),
            address(5),
            bytes32(uint256(6)),
            bytes32(uint256(7))
        );
        digest = Court(fixedAddress).reportDigest(report);
        assertEq(digest, 0xe97fe21c0c907bb42124ed87fac6e62420634c318446f3910e06efad252ffa40, "report");
    }

    function test_OneSignatureOfThreeIsTooFew() public {
        bytes[] memory signatures = signRecord(emptyRecord());
        signatures[2] = "";
        _expectTooFew(emptyRecord(), signatures);
    }

    function test_ThereIsOneEntryForEachVerifier() public {
        RoundRecord memory record = emptyRecord();
        vm.expectPartialRevert(VerifierRegistry.WrongSignatureCount.selector);
        market.closeRound(record, new bytes[](4));
    }

    function test_ARepeatedSignatureCountsOnce() public {
        bytes[] memory signatures = signRecord(emptyRecord());
        signatures[1] = signatures[0];
        signatures[2] = signatures[0];
        _expectTooFew(emptyRecord(), signatures);
    }

    function test_AVerifierAndItsHotKeyCountOnce() public {
        address hotKey = makeSigners(300, 1)[0];
        setHotKey(verifiers[0], hotKey, 0);
        bytes[] memory signatures = signRecord(emptyRecord());
        signatures[2] = sign(hotKey, market.recordDigest(emptyRecord()));
        _expectTooFew(emptyRecord(), signatures);
    }

    function test_AHotKeySignsUntilItIsRevoked() public {
        address[] memory signers = verifiers;
        signers[0] = makeSigners(300, 1)[0];
        setHotKey(verifiers[0], signers[0], 0);
        market.closeRound(emptyRecord(), signByTwo(signers, market.recordDigest(emptyRecord())));
        setHotKey(verifiers[0], address(0), 0);
        _expectTooFew(emptyRecord(), signByTwo(signers, market.recordDigest(emptyRecord())));
    }

    function test_ABadSignatureDoesNotSpoilEnoughGoodOnes() public {
        bytes[] memory signatures = signRecord(emptyRecord());
        signatures[1] = "no signature";
        market.closeRound(emptyRecord(), signatures);
    }

    function test_AMirroredSignatureDoesNotCount() public {
        bytes[] memory signatures = signRecord(emptyRecord());
        (uint8 v, bytes32 r, bytes32 s) = vm.sign(privateKeys[verifiers[0]], market.recordDigest(emptyRecord()));
        signatures[0] = abi.encodePacked(r, CURVE_ORDER - uint256(s), uint8(v == 27 ? 28 : 27));
        _expectTooFew(emptyRecord(), signatures);
    }

    function test_SignaturesDoNotFitAnotherJob() public {
        bytes[] memory signatures = signRecord(emptyRecord());
        jobId = post(defaultTerms());
        _expectTooFew(emptyRecord(), signatures);
    }

    function test_SignaturesDoNotFitAnotherChain() public {
        bytes memory ofSlash = encodeSlash(claim(WORKER, 0));
        bytes[] memory ofRecord = signRecord(emptyRecord());
        vm.chainId(block.chainid + 1);
        _expectTooFew(emptyRecord(), ofRecord);
        expectRefusedSlash(ofSlash, VerifierRegistry.TooFewSignatures.selector);
    }

    function test_SignaturesAndJobIdsDoNotFitAnotherDeployment() public {
        Market firstMarket = market;
        Court firstCourt = court;
        bytes32 firstId = market.jobIdOf(defaultTerms(), SUBMITTER, "salt");
        deployAndJoin(defaultConfig());
        assertTrue(market.jobIdOf(defaultTerms(), SUBMITTER, "salt") != firstId, "another id");
        jobId = post(defaultTerms());
        _expectTooFew(emptyRecord(), signByTwo(verifiers, firstMarket.recordDigest(emptyRecord())));
        claim(WORKER, 0);
        Court secondCourt = court;
        court = firstCourt;
        bytes memory data = encodeSlash(LeaseId(0, 1));
        court = secondCourt;
        expectRefusedSlash(data, VerifierRegistry.TooFewSignatures.selector);
    }

    function test_ACountersignatureFitsOneReport() public {
        Court.Report memory report = makeReport(verifiers[0], claim(WORKER, 0));
        bytes[] memory signatures = signByAll(only(verifiers[1]), court.reportDigest(report));
        report.evidence = "other evidence";
        bytes memory signature = sign(verifiers[0], court.reportDigest(report));
        vm.expectPartialRevert(VerifierRegistry.TooFewSignatures.selector);
        court.slash(report, signature, only(verifiers[1]), signatures);
    }

    function test_AKeyOfTwoVerifiersCountsOnce() public {
        LeaseId memory id = claim(WORKER, 0);
        setHotKey(verifiers[2], verifiers[0], 0);
        privateKeys[verifiers[2]] = privateKeys[verifiers[0]];
        _expectTooFew(emptyRecord(), signRecord(emptyRecord()));
        expectRefusedSlash(encodeSlash(id), VerifierRegistry.TooFewSignatures.selector);
    }

    function _expectTooFew(RoundRecord memory record, bytes[] memory signatures) private {
        vm.expectPartialRevert(VerifierRegistry.TooFewSignatures.selector);
        market.closeRound(record, signatures);
    }
}
